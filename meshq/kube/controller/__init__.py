"""`meshq controller`: provisions the credentials of services in Kubernetes, and applies their MeshServices."""

HEALTH_PORT = 3594
