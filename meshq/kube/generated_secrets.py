"""Generates the passwords and tokens of an installation inside the cluster (`meshq generate-secrets`).

The chart cannot generate them: `meshq install` and Argo CD render it without access to the cluster, so every upgrade
would replace them. These Secrets belong to no release. Like the servers' volumes, they outlive an uninstallation.
"""

import os
import secrets
from collections.abc import Callable, Iterable

from meshq.adapters.kubernetes import SERVICE_ACCOUNT_DIR, KubernetesClient, load_service_account
from meshq.core.names import OPERATOR_NAME
from meshq.kube.access_policy import build_secret

SECRET_BYTES = 32


def _generate_rabbitmq_values() -> dict[str, str]:
    """Return the keys that the chart's StatefulSet and the RabbitMQ Cluster Operator read."""
    password = secrets.token_hex(SECRET_BYTES)
    return {
        "username": OPERATOR_NAME,
        "password": password,
        "cookie": secrets.token_hex(SECRET_BYTES),
        "default_user.conf": f"default_user = {OPERATOR_NAME}\ndefault_pass = {password}\n",
    }


GENERATORS: dict[str, Callable[[], dict[str, str]]] = {
    "meshq-tokens": lambda: {
        key: secrets.token_hex(SECRET_BYTES) for key in ("MESHQ_API_TOKEN", "MESHQ_CONTROL_SECRET")
    },
    "meshq-rabbitmq": _generate_rabbitmq_values,
    "meshq-redis": lambda: {"password": secrets.token_hex(SECRET_BYTES)},
}
"""Returns new random contents for each Secret, by the Secret's name."""


async def create_missing_secrets(client: KubernetesClient, namespace: str, names: Iterable[str]) -> list[str]:
    """Create those of the Secrets that do not exist yet, and return their names. Existing ones are never changed.

    Raises:
        KubernetesApiError: A Secret could not be created.
    """
    created_names = []
    for name in names:
        secret = build_secret(name, namespace, GENERATORS[name]())
        secret["metadata"]["labels"] = {"app.kubernetes.io/part-of": "meshq"}
        if await client.send("POST", f"/api/v1/namespaces/{namespace}/secrets", secret, ignored_statuses={409}):
            created_names.append(name)
    return created_names


async def run(names: Iterable[str]) -> list[str]:
    """Run `create_missing_secrets` in this pod's namespace, with its service account."""
    client = KubernetesClient(load_service_account(os.environ))
    try:
        return await create_missing_secrets(client, (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip(), names)
    finally:
        await client.close()
