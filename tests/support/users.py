"""Users with the rights that `meshq policy` gives them, on brokers and Redis servers that other tests use too."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import redis

from meshq.core.names import OPERATOR
from meshq.kube.access_policy import Passwords, on_broker, on_redis, redis_user
from tests.support.policies import parse_access
from tests.support.servers.rabbitmq import Cluster

PASSWORDS = Passwords(["0123456789abcdef"])
MESH = "test"
"""Whose users these are in Redis."""


class Login(NamedTuple):
    user: str
    password: str


def broker_users(cluster: Cluster, vhost: str, services: Mapping[str, Any], *, alone: bool = False) -> dict[str, Login]:
    """`services` is what the file of `meshq policy` has under that name. The users go with the virtual host. Users belong to the whole
    broker, so they bear its name too, unless this mesh has the broker alone."""
    wanted = on_broker(parse_access({"broker": f"amqp://here/{vhost}", "services": services}), PASSWORDS)
    end = "" if alone else f"-{vhost}"
    for each in wanted["users"]:
        each["name"] += end
        cluster.users[vhost].append(each["name"])
    for each in (*wanted["permissions"], *wanted["topic_permissions"]):
        each["user"] += end
    cluster.management.request("POST", "definitions", wanted, timeout=300)
    return {name: Login(name + end, PASSWORDS.of(name)) for name in services}


class RedisUsers:
    """One for each service, and OPERATOR, who looks after the whole mesh."""

    def __init__(self, url: str, *services: str, mesh: str = MESH, servers: Sequence[str] = ()) -> None:
        """`servers`: the URLs of those of a cluster."""
        self.url = url
        self._access = parse_access({"mesh": mesh, "services": dict.fromkeys(services or ["orders"])})
        for server in servers or (url,):
            with redis.Redis.from_url(server) as admin:
                for user, rules in on_redis(self._access, PASSWORDS, cluster=bool(servers)).items():
                    admin.execute_command("ACL", "SETUSER", user, *rules)

    def name(self, service: str) -> str:
        return redis_user(self._access, service)

    def of(self, service: str) -> str:
        """The URL for this user."""
        user = self.name(service)
        return self.url.replace("://", f"://{user}:{PASSWORDS.of(user)}@", 1)


def limited(url: str) -> str:
    """The URL for the user who looks after the whole mesh."""
    return RedisUsers(url).of(OPERATOR)
