"""What docs/settings.md says of the variables that are no settings of the sidecar."""

from typing import NamedTuple


class Variable(NamedTuple):
    """An environment variable that the sidecar does not read."""

    kind: str
    default: str
    description: str


NON_SIDECAR_VARIABLES = {
    "MESHQ_CONFIG": Variable(
        "path", "none", "A YAML file with the sidecar's settings. The environment wins over the file."
    ),
    "MESHQ_URL": Variable("URL", "`http://127.0.0.1:3600`", "Where the app finds its sidecar. `meshq dev` sets it."),
    "MESHQ_TOKEN": Variable("text", "none", "What the app shows to its sidecar where that has a `MESHQ_API_TOKEN`."),
    "MESHQ_HEALTH_TIMEOUT": Variable("duration", "`60s`", "How long the SDK waits for its sidecar."),
    "MESHQ_CONTROL_URL": Variable(
        "URL or path",
        "see meaning",
        "The control API that the command line asks, or the folder of a mesh that `meshq dev` runs. Without "
        "it: the mesh of `MESHQ_BROKER_URL` and `MESHQ_REGISTRY_URL`, else a dev mesh in this folder or above, else port 3590 here.",
    ),
    "MESHQ_SIGNALS_URL": Variable(
        "URL", "none", "The `meshq signals` that `meshq scale` asks. Without it the control API answers."
    ),
    "MESHQ_CONTROL_SECRET": Variable(
        "list",
        "none",
        "Secrets that make and check the tokens of containers without a sidecar, and make the passwords of `meshq policy`. "
        "The first one makes them, all are accepted. Without a secret no container can register.",
    ),
    "MESHQ_API_READ_TOKEN": Variable(
        "text",
        "none",
        "The token with which one may look at the mesh through the control API, and change nothing. Where it is set, looking "
        "needs this one or `MESHQ_API_TOKEN`.",
    ),
    "MESHQ_MANAGEMENT_URL": Variable(
        "URL",
        "port 15672 of the broker's first host",
        "The management API of RabbitMQ, which knows the queues and their depths.",
    ),
    "MESHQ_PROMETHEUS_URLS": Variable(
        "list",
        "none",
        "The Prometheus endpoints of all nodes of the broker. With them the figures for scaling come from there and not "
        "from the management API.",
    ),
    "MESHQ_SIGNALS_DIRECT": Variable(
        "list",
        "none",
        "Deployments that `meshq signals` scales itself: `namespace/deployment=service.vN`.",
    ),
    "MESHQ_SIGNALS_CERT": Variable(
        "path", "none", "The certificate for gRPC and HTTPS. Without it there is no TLS and no port 3593."
    ),
    "MESHQ_SIGNALS_KEY": Variable("path", "none", "The key of that certificate."),
    "MESHQ_SIGNALS_CLIENT_CA": Variable(
        "path", "none", "The authority whose certificates clients have to show. Without it anybody may ask."
    ),
    "MESHQ_SIGNALS_SERVICE": Variable(
        "text",
        "none",
        "The Kubernetes Service of `meshq signals`, `namespace/name`. With it HTTPS stays off where another service "
        "already serves the cluster's external metrics.",
    ),
}
