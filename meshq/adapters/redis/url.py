"""Parses the URL of a Redis (one server, a master behind Sentinels, or a cluster), and explains its failures."""

import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from urllib.parse import parse_qsl, unquote, urlsplit

from redis import exceptions

from meshq.core.names import format_host_port, parse_host_port

DEFAULT_PORT = 6379
DEFAULT_SENTINEL_PORT = 26379
URL_ENV_VAR = "MESHQ_REGISTRY_URL"

Address = tuple[str, int]
Password = str | Callable[[], str]
"""A password, or a function that returns the one for the next connection."""


class RedisKind(Enum):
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
    kind: RedisKind
    tls: bool
    hosts: tuple[Address, ...]
    """The server, the Sentinels, or some servers of the cluster."""
    user: str = ""
    password: Password = ""
    db: int = 0
    master: str = ""
    """The name by which the Sentinels know the master."""
    sentinel_user: str = ""
    sentinel_password: str = ""
    """The login of the Sentinels themselves. If they require a login and none is given, `user` and `password` are
    tried."""

    @property
    def location(self) -> str:
        """The servers as error messages name them, without the password."""
        hosts = ", ".join(format_host_port(*host) for host in self.hosts)
        match self.kind:
            case RedisKind.SENTINEL:
                return f"{self.master!r} of the Sentinels at {hosts}"
            case RedisKind.CLUSTER:
                return f"the cluster at {hosts}"
            case RedisKind.SERVER:
                return hosts


def parse_redis_url(url: str, password: Password | None = None) -> RedisUrl:
    """Parse one of these URLs; `rediss` stands for TLS:

        redis://[user:password@]host[:port][/db]
        redis+sentinel://[user:password@]host[:port],.../name[/db][?sentinel_user=...&sentinel_password=...]
        redis+cluster://[user:password@]host[:port],...

    `password` replaces the one in the URL. Raises ValueError, which quotes no part of the URL, because any part may
    hold a password."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise _invalid_host_error() from None
    tls = parts.scheme.startswith("rediss")
    try:
        kind = RedisKind(parts.scheme.replace("rediss", "redis", 1))
    except ValueError:
        raise ValueError(
            f"the registry's URL must begin with a scheme of Redis: give {', '.join(EXAMPLE_URLS.values())}, or rediss for TLS"
        ) from None
    userinfo, _, hosts = parts.netloc.rpartition("@")
    user, _, url_password = userinfo.partition(":")
    path = [unquote(part) for part in parts.path.split("/") if part]
    master = path.pop(0) if kind is RedisKind.SENTINEL and path else ""
    if kind is RedisKind.SENTINEL and not master:
        raise ValueError(f"the registry's URL does not name the master: give {EXAMPLE_URLS[kind]}")
    default_port = DEFAULT_SENTINEL_PORT if kind is RedisKind.SENTINEL else DEFAULT_PORT
    addresses = tuple(_parse_host(host, default_port) for host in (hosts or "localhost").split(","))
    if kind is RedisKind.SERVER and len(addresses) > 1:
        raise ValueError(
            "the registry's URL may name one host with redis://; for several give redis+sentinel:// or redis+cluster://"
        )
    if parts.fragment or "@" in parts.path or "//" in parts.path:  # a part of the login, or a second URL
        raise _invalid_host_error()
    query = _parse_query(parts.query, kind)
    return RedisUrl(
        kind,
        tls,
        addresses,
        unquote(user),
        unquote(url_password) if password is None else password,
        _parse_db(path, kind),
        master,
        query.get("sentinel_user", ""),
        query.get("sentinel_password", ""),
    )


def _parse_host(text: str, default_port: int) -> Address:
    try:
        return parse_host_port(text, default_port)
    except ValueError:
        raise _invalid_host_error() from None


def _invalid_host_error() -> ValueError:
    return ValueError(
        "the registry's URL has an invalid host: give hosts such as redis-0 or redis-0:6379, and write / ? # @ : [ in user "
        "and password as %2F %3F %23 %40 %3A %5B"
    )


def _parse_query(text: str, kind: RedisKind) -> dict[str, str]:
    params = dict(parse_qsl(text, keep_blank_values=True))
    allowed = {"sentinel_user", "sentinel_password"} if kind is RedisKind.SENTINEL else set()
    if not params.keys() <= allowed:
        raise ValueError(
            "in the registry's URL only sentinel_user and sentinel_password of redis+sentinel:// may follow a ?; certificates for "
            "TLS are files: MESHQ_TLS_CA, MESHQ_TLS_CERT, MESHQ_TLS_KEY"
        )
    return params


def _parse_db(path: list[str], kind: RedisKind) -> int:
    if not path:
        return 0
    if len(path) > 1 or not (path[0].isascii() and path[0].isdigit()):
        raise ValueError(
            f"the part after the last / of the registry's URL must be the number of a database: give {EXAMPLE_URLS[kind]}"
        )
    if kind is RedisKind.CLUSTER and int(path[0]):
        raise ValueError(f"a Redis cluster has only database 0: give {EXAMPLE_URLS[kind]}")
    return int(path[0])


CONNECTION_ERRORS = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ClusterDownError,
    TimeoutError,
    OSError,
)
"""Errors of the connection or the server. Any other RedisError is Redis's answer to one command."""
REDIS_ERRORS = (exceptions.RedisError, TimeoutError, OSError)
ACL_HINT = "`meshq policy apply` gives them to every service that its file names"


class FunctionMissingError(exceptions.ResponseError):
    """Redis did not run a function, and the library could not be loaded."""


class NotAClusterError(exceptions.ResponseError):
    """The server rejected CLUSTER SLOTS."""


def describe_error(error: BaseException, url: RedisUrl, timeout: float) -> str:
    """`timeout` is the time that the caller waited for an answer."""
    if isinstance(error, TimeoutError):
        hint = "; does that port expect TLS?" if url.tls else ""
        return f"Redis at {url.location} did not answer in {timeout:g} s{hint}"
    return f"Redis at {url.location} {_describe_cause(error)}"


def _describe_cause(error: BaseException) -> str:
    match _get_root_cause(error):
        case exceptions.AuthenticationError():
            return f"refuses the user or the password: check them in {URL_ENV_VAR}"
        case exceptions.NoPermissionError() as rejection:
            return f"refuses a command: {rejection}; give the user the rights that meshq needs: {ACL_HINT}"
        case exceptions.ReadOnlyError():
            return f"is a replica: point {URL_ENV_VAR} at the master, or at the Sentinels with redis+sentinel://"
        case exceptions.OutOfMemoryError():
            return "is full and refuses new data: raise its maxmemory"
        case exceptions.BusyLoadingError():
            return "is still loading its data and will answer when that is done"
        case exceptions.MasterDownError() | exceptions.ClusterDownError() as down_error:
            return f"is down: {down_error}; a master and all its replicas are lost; bring one of them back (redis-cli --cluster check)"
        case exceptions.MovedError():
            return f"is a server of a cluster: give {URL_ENV_VAR} as redis+cluster://"
        case exceptions.AskError() | exceptions.TryAgainError():
            return "is moving the keys to another server; meshq will try again"
        case ssl.SSLCertVerificationError() as verification_error:
            return f"has a certificate that meshq does not trust: {verification_error.verify_message}; set MESHQ_TLS_CA"
        case ssl.SSLError() as tls_error:
            return f"does not speak TLS: {tls_error.reason or tls_error}; does that port expect plain connections (redis://)?"
        case socket.gaierror():
            return f"has an unknown host name: check {URL_ENV_VAR} and the DNS"
        case ConnectionRefusedError():
            return "does not accept connections: is it running?"
        case NotAClusterError():
            return f"is not a cluster: give {URL_ENV_VAR} as redis:// or redis+sentinel://"
        case FunctionMissingError() as missing:
            return (
                "lacks the functions of this version of meshq: start `meshq control` of this version, whose user may "
                f"load them, or run `meshq check` ({missing})"
            )
        case exceptions.ResponseError() as rejection:
            return f"refuses: {rejection}"
        case other:
            return f"cannot be used: {str(other) or type(other).__name__}"


def is_generic_error(reply: object) -> bool:
    """Whether the reply is an error with the code ERR, whose cause only the command that was sent can narrow down."""
    return type(reply) is exceptions.ResponseError and reply.status_code == "ERR"


def is_data_error(reply: object) -> bool:
    """Whether a function failed because of the data in its keys. Then the same function may work for other keys."""
    # redis-py leaves an error code that it does not know at the start of the message.
    return isinstance(reply, exceptions.ResponseError) and str(reply).startswith("BADDATA ")


def _get_root_cause(error: BaseException) -> BaseException:
    """The root cause: redis-py wraps connection errors in its own."""
    for _ in range(5):
        inner = error.__cause__ or error.__context__
        if type(error) is not exceptions.ConnectionError or not isinstance(inner, OSError | exceptions.RedisError):
            break
        error = inner
    return error
