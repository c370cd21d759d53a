"""Parses Redis URLs: standalone, Sentinel or cluster."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from urllib.parse import unquote

from meshq.core.http.hosts import parse_server_query, split_server_url
from meshq.core.names import format_host_port, parse_host_port

DEFAULT_PORT = 6379
DEFAULT_SENTINEL_PORT = 26379
SHARED_LOGIN_VARIABLE = "MESHQ_SERVICE_REGISTRY_URL"

Address = tuple[str, int]
Password = str | Callable[[], str]
"""A password, or a function that returns the current password for each new connection."""


class RedisKind(Enum):
    """The type of Redis deployment. The value is its URL scheme."""

    SERVER = "redis"
    SENTINEL = "redis+sentinel"
    CLUSTER = "redis+cluster"


EXAMPLE_URLS = {
    RedisKind.SERVER: "redis://host:6379/0",
    RedisKind.SENTINEL: "redis+sentinel://host1,host2,host3/name/0",
    RedisKind.CLUSTER: "redis+cluster://host1,host2,host3",
}


@dataclass(frozen=True, slots=True)
class RedisUrl:
    """A parsed Redis URL."""

    kind: RedisKind
    tls: bool
    hosts: tuple[Address, ...]
    """The address of the server, or the addresses of the Sentinels or of the cluster's seed nodes."""
    user: str = ""
    password: Password = ""
    db: int = 0
    master: str = ""
    """The master's name in the Sentinel configuration."""
    sentinel_user: str = ""
    sentinel_password: str = ""
    """Password for the Sentinels. If it is empty and they require one, the master's credentials are tried."""

    @property
    def location(self) -> str:
        """A description of the servers for error messages, without credentials."""
        hosts = ", ".join(format_host_port(*host) for host in self.hosts)
        match self.kind:
            case RedisKind.SENTINEL:
                return f"{self.master!r} of the Sentinels at {hosts}"
            case RedisKind.CLUSTER:
                return f"the cluster at {hosts}"
            case RedisKind.SERVER:
                return hosts


def parse_redis_url(url: str, password: Password | None = None) -> RedisUrl:
    """Parse a Redis URL.

    The accepted forms are listed below. Use `rediss` instead of `redis` for TLS.

        redis://[user:password@]host[:port][/db]
        redis+sentinel://[user:password@]host[:port],.../name[/db][?sentinel_user=...&sentinel_password=...]
        redis+cluster://[user:password@]host[:port],...

    Args:
        url: The URL to parse.
        password: Overrides the password in the URL.

    Raises:
        ValueError: The URL is invalid. The message never quotes the URL, because any part could contain a password.
    """
    try:
        parts = split_server_url(url)
    except ValueError:
        raise _invalid_host_error() from None
    tls = parts.scheme.startswith("rediss")
    try:
        kind = RedisKind(parts.scheme.replace("rediss", "redis", 1))
    except ValueError:
        raise ValueError(
            f"the registry URL must start with a Redis scheme: use {', '.join(EXAMPLE_URLS.values())}, "
            "or rediss for TLS"
        ) from None
    userinfo, _, hosts = parts.netloc.rpartition("@")
    user, _, url_password = userinfo.partition(":")
    path = [unquote(part) for part in parts.path.split("/") if part]
    master = path.pop(0) if kind is RedisKind.SENTINEL and path else ""
    if kind is RedisKind.SENTINEL and not master:
        raise ValueError(f"the registry URL does not name the Sentinel master: use {EXAMPLE_URLS[kind]}")
    default_port = DEFAULT_SENTINEL_PORT if kind is RedisKind.SENTINEL else DEFAULT_PORT
    addresses = tuple(_parse_host(host, default_port) for host in (hosts or "localhost").split(","))
    if kind is RedisKind.SERVER and len(addresses) > 1:
        raise ValueError(
            "a redis:// registry URL takes only one host; for several, use redis+sentinel:// or redis+cluster://"
        )
    if parts.fragment or "@" in parts.path or "//" in parts.path:  # unescaped credentials, or a second URL
        raise _invalid_host_error()
    query = _parse_query(parts.query, kind)
    return RedisUrl(
        kind=kind,
        tls=tls,
        hosts=addresses,
        user=unquote(user),
        password=unquote(url_password) if password is None else password,
        db=_parse_db(path, kind),
        master=master,
        sentinel_user=query.get("sentinel_user", ""),
        sentinel_password=query.get("sentinel_password", ""),
    )


def read_shared_login(environment: Mapping[str, str]) -> str:
    """Return the Redis URL that all sidecars share, or "" if each service gets its own user.

    Raises:
        ValueError: The URL is invalid, or names another database than MESHQ_REGISTRY_URL.
    """
    url = environment.get(SHARED_LOGIN_VARIABLE, "").strip()
    if any(character.isspace() for character in url):  # it is copied into YAML files without quotes
        raise ValueError("the URL contains whitespace: encode a space as %20")
    if not url:
        return ""
    database = parse_redis_url(url).db
    try:
        control_database = parse_redis_url(environment.get("MESHQ_REGISTRY_URL", "")).db
    except ValueError:  # the commands that need that variable report it
        return url
    if database != control_database:
        raise ValueError(
            f"the URL names database {database}, in which the control plane would not see the sidecars: "
            f"use {control_database}, as in MESHQ_REGISTRY_URL"
        )
    return url


def _parse_host(text: str, default_port: int) -> Address:
    try:
        return parse_host_port(text, default_port)
    except ValueError:
        raise _invalid_host_error() from None


def _invalid_host_error() -> ValueError:
    return ValueError(
        "the registry URL has an invalid host: use hosts such as redis-0 or redis-0:6379, and encode / ? # @ : [ in "
        "the user and password as %2F %3F %23 %40 %3A %5B"
    )


def _parse_query(text: str, kind: RedisKind) -> dict[str, str]:
    params = parse_server_query(text)
    allowed_names = {"sentinel_user", "sentinel_password"} if kind is RedisKind.SENTINEL else set()
    if not params.keys() <= allowed_names:
        raise ValueError(
            "the registry URL accepts only the query parameters sentinel_user and sentinel_password, and only with "
            "redis+sentinel://; set TLS certificate files with MESHQ_TLS_CA, MESHQ_TLS_CERT and MESHQ_TLS_KEY"
        )
    return params


def _parse_db(path: list[str], kind: RedisKind) -> int:
    if not path:
        return 0
    if len(path) > 1 or not (path[0].isascii() and path[0].isdigit()):
        raise ValueError(
            f"the last path segment of the registry URL must be a database number: use {EXAMPLE_URLS[kind]}"
        )
    if kind is RedisKind.CLUSTER and int(path[0]):
        raise ValueError(f"a Redis cluster has only database 0: use {EXAMPLE_URLS[kind]}")
    return int(path[0])
