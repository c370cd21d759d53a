"""Gateway API and Ingress controller: reads the gateway's listeners and routes from Kubernetes objects."""
