"""Renders an access policy as resources for the RabbitMQ Messaging Topology Operator."""

import re
from hashlib import sha256
from typing import Any

from meshq.core.acl.definitions import MESHQ_USER_TAG
from meshq.core.names import OPERATOR_NAME
from meshq.kube.access_policy import PasswordDeriver, build_broker_definitions, build_secret
from meshq.policies.access_policy import AccessPolicy
from meshq.settings import InvalidSettingsError, SettingError

BUNDLED_RABBITMQ_NAME = "meshq-rabbitmq"
"""The name of the RabbitmqCluster in meshq's Helm chart.

The control API's user is its administrator, so no User resource is generated that would replace that role.
"""

_SERVICE_URL = re.compile(r"amqps?://([a-z][a-z0-9-]*)(?:\.([a-z0-9-]+)(?:\.svc(?:\.[^:/]+)?)?)?(?::\d+)?(?:/.*)?")


def build_topology_operator_resources(
    access_policy: AccessPolicy, password_deriver: PasswordDeriver
) -> list[dict[str, Any]]:
    """Build Messaging Topology Operator resources for the virtual host, users and permissions.

    The resources are in the RabbitmqCluster's namespace. The shared exchanges and queues are omitted, because the
    operator cannot create internal exchanges; `meshq control` declares them at startup.

    Raises:
        InvalidSettingsError: `access.broker` is not the URL of a RabbitmqCluster's Service.
    """
    service_match = _SERVICE_URL.fullmatch(access_policy.broker)
    if service_match is None:
        message = "must name the Service of a RabbitmqCluster and its namespace, such as amqp://rabbitmq.infra"
        raise InvalidSettingsError([SettingError("broker", message)])
    cluster_name = service_match[1]
    namespace = service_match[2] or access_policy.namespace or "default"

    def metadata(*names: str) -> dict[str, str]:
        return {"name": ".".join(("meshq", *names)).replace("_", "."), "namespace": namespace}

    def build_resource(kind: str, *names: str, **spec: object) -> dict[str, Any]:
        spec["rabbitmqClusterReference"] = {"name": cluster_name}
        return {"apiVersion": "rabbitmq.com/v1beta1", "kind": kind, "metadata": metadata(*names), "spec": spec}

    broker_definitions = build_broker_definitions(access_policy, password_deriver)
    # `retain`, so that deleting the resource does not delete the virtual host and all its messages.
    resources = [build_resource("Vhost", access_policy.mesh, name=access_policy.vhost, deletionPolicy="retain")]
    tags_by_user = {entry["name"]: entry["tags"] for entry in broker_definitions["users"]}
    if cluster_name == BUNDLED_RABBITMQ_NAME:
        del tags_by_user[OPERATOR_NAME]
    for user, tags in tags_by_user.items():
        credentials = {"username": user, "password": password_deriver.derive(user)}
        resources.append(build_secret(metadata(user)["name"], namespace, credentials))
        secret = {"name": metadata(user)["name"]}
        resources.append(
            build_resource(
                "User", user, importCredentialsSecret=secret, tags=[tag for tag in tags if tag != MESHQ_USER_TAG]
            )
        )
    for kind, key in (("Permission", "permissions"), ("TopicPermission", "topic_permissions")):
        for entry in broker_definitions[key]:
            permissions = {name: value for name, value in entry.items() if name not in ("user", "vhost")}
            if entry["user"] in tags_by_user:
                names = [access_policy.mesh, entry["user"]]
                if "exchange" in entry:  # hashed, because its name may not be a valid resource name
                    names.append(sha256(entry["exchange"].encode()).hexdigest()[:8])
                user_reference = {"name": metadata(entry["user"])["name"]}
                resources.append(
                    build_resource(
                        kind, *names, vhost=access_policy.vhost, userReference=user_reference, permissions=permissions
                    )
                )
    return resources
