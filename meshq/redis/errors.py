"""Classifies Redis errors and turns them into actionable messages."""

import socket
import ssl

from redis import exceptions

from meshq.core.acl.permissions import REPLICATION_CHANNEL
from meshq.redis.url import RedisKind, RedisUrl

URL_ENV_VAR = "MESHQ_REGISTRY_URL"
MAX_CAUSE_DEPTH = 5


CONNECTION_ERRORS = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ClusterDownError,
    TimeoutError,
    OSError,
)
"""Errors that mean a server is unavailable. Any other `RedisError` is an error reply to a single command."""
REDIS_ERRORS = (exceptions.RedisError, TimeoutError, OSError)
ACL_HINT = "`meshq policy apply` grants them to every service in the access policy"


class FunctionMissingError(exceptions.ResponseError):
    """A Lua function is missing from Redis, and meshq's function library could not be loaded."""


class FunctionsUnsupportedError(exceptions.ResponseError):
    """The server has no command with which to load or call a Lua function."""


class NotAClusterError(exceptions.ResponseError):
    """The Redis server is not in cluster mode: it rejected CLUSTER SLOTS."""


class PrimaryNotFoundError(exceptions.ConnectionError):
    """The Sentinels report no running primary."""


class SentinelLoginError(exceptions.ConnectionError):
    """The Sentinels do not let this client run a query."""


class ReplicaWaitDeniedError(exceptions.NoPermissionError):
    """The user may not run the commands with which meshq waits for a replica."""


def describe_redis_error(error: BaseException, url: RedisUrl, timeout: float) -> str:
    """Return an error message that names the Redis server, the cause and, where known, the fix.

    Args:
        error: The error raised by redis-py or asyncio.
        url: The URL of the server.
        timeout: The timeout that applied to the call, in seconds.
    """
    if isinstance(error, TimeoutError):
        hint = "; is it reachable, and does that port expect TLS?" if url.tls else ""
        if url.kind is RedisKind.SENTINEL:
            hint += "; a primary responds only while one of its replicas is connected"
        return f"Redis at {url.location} did not respond within {timeout:g} s{hint}"
    return f"Redis at {url.location} {_describe_cause(error)}"


def _describe_cause(error: BaseException) -> str:
    match _get_root_cause(error):
        case exceptions.AuthenticationError():
            return f"rejected the user or password: check them in {URL_ENV_VAR}"
        case ReplicaWaitDeniedError():
            return (
                "denied PUBLISH or WAIT, with which meshq waits for a replica: add "
                f"`+wait +publish &{REPLICATION_CHANNEL}` to the user's ACL rules"
            )
        case exceptions.NoPermissionError() as response_error:
            return f"denied a command: {response_error}; the user lacks permissions (access rights) that meshq needs: {ACL_HINT}"
        case exceptions.ReadOnlyError():
            return f"is a replica: point {URL_ENV_VAR} at the primary, or at the Sentinels with redis+sentinel://"
        case exceptions.OutOfMemoryError():
            return "is full and rejects writes: raise its maxmemory"
        case exceptions.BusyLoadingError():
            return "is still loading its data and is unavailable until it has finished"
        case exceptions.MasterDownError() | exceptions.ClusterDownError() as down_error:
            return (
                f"is down: {down_error}; a master and all its replicas are unavailable; restore one of them "
                "(see redis-cli --cluster check)"
            )
        case exceptions.MovedError():
            return f"is a cluster node: use redis+cluster:// in {URL_ENV_VAR}"
        case exceptions.AskError() | exceptions.TryAgainError():
            return "is migrating the keys to another node; meshq will retry"
        case ssl.SSLCertVerificationError() as verification_error:
            return f"has a certificate that meshq does not trust: {verification_error.verify_message}; set MESHQ_TLS_CA"
        case ssl.SSLError() as tls_error:
            return (
                f"failed the TLS handshake: {tls_error.reason or tls_error}; does that port expect unencrypted "
                "connections (redis://)?"
            )
        case socket.gaierror():
            return f"has an unknown host name: check {URL_ENV_VAR} and the DNS"
        case ConnectionRefusedError():
            return "does not accept connections: is it running?"
        case SentinelLoginError() as login_error:
            return (
                f"cannot be found through the Sentinels: {login_error}; let their default user run it, or set "
                f"sentinel_password in {URL_ENV_VAR}"
            )
        case NotAClusterError():
            return f"is not a cluster: use redis:// or redis+sentinel:// in {URL_ENV_VAR}"
        case FunctionsUnsupportedError():
            return (
                "has no Redis functions (FCALL and FUNCTION), without which meshq cannot work. ElastiCache Serverless, "
                "Dragonfly and Redis 6 lack them: use Redis 7 or later, Valkey, or a node-based ElastiCache cluster"
            )
        case FunctionMissingError() as missing_function_error:
            return (
                "lacks the functions of this version of meshq: start `meshq control` of this version, whose user may "
                f"load them, or run `meshq check` ({missing_function_error})"
            )
        case reply if is_unknown_command(reply) or _has_function_code(reply, "NOCOMMAND"):
            return (
                f"lacks a command that meshq needs: {str(reply).rstrip()}. If it is a stream command, such as XADD, the "
                "server may be MemoryDB Multi-Region, which cannot work"
            )
        case exceptions.ResponseError() as response_error:
            return f"returned an error: {response_error}"
        case other:
            return f"cannot be used: {str(other) or type(other).__name__}"


def is_generic_error(reply: object) -> bool:
    """Return whether the reply is an error with the generic code ERR, which does not identify a cause."""
    return type(reply) is exceptions.ResponseError and reply.status_code == "ERR"


def is_unknown_command(reply: object) -> bool:
    """Return whether the server lacks the command, or has disabled it."""
    # Redis has no code for this. Only the start of the message is its own text: the rest quotes the arguments.
    return is_generic_error(reply) and str(reply).lower().startswith(("unknown command", "unknown subcommand"))


def is_command_unavailable(reply: object) -> bool:
    """Return whether the server rejects the command itself. Managed servers do that in either of two ways."""
    return isinstance(reply, exceptions.NoPermissionError) or is_unknown_command(reply)


def is_data_error(reply: object) -> bool:
    """Return whether the reply reports that a Lua function failed because its keys hold invalid data."""
    return _has_function_code(reply, "BADDATA")


def _has_function_code(reply: object, code: str) -> bool:
    """Test for a code from lua/errors.lua. redis-py leaves an unrecognised code at the start of the message."""
    return isinstance(reply, exceptions.ResponseError) and str(reply).startswith(f"{code} ")


def _get_root_cause(error: BaseException) -> BaseException:
    """Unwrap redis-py's `ConnectionError` to find the underlying error."""
    for _ in range(MAX_CAUSE_DEPTH):
        cause = error.__cause__ or error.__context__
        if type(error) is not exceptions.ConnectionError or not isinstance(cause, OSError | exceptions.RedisError):
            break
        error = cause
    return error
