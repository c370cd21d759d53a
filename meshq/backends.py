"""Creates the clients of a process's external systems from its settings.

- The broker (RabbitMQ) carries the messages.
- The registry (Redis) records which instances of which services are running.
- The store (the same Redis) holds state that a service's instances share, such as idempotency keys and job results.
- The spool (a local directory) buffers messages until the broker accepts them.
- The blob store (S3 or a directory) holds bodies that are too large for a message.

The functions return protocols from `meshq.interfaces`. The implementations are imported on demand, so that a sidecar
loads no unused code. A `mesh` argument is the mesh's name, which separates meshes that share a server.
"""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from meshq.core.http.hosts import split_server_url
from meshq.core.protocol.blobs import parse_blob_url
from meshq.interfaces import BlobStore, Broker, Clock, Registry, Spool, Store, Tracer
from meshq.runtime.extras import describe_missing_package
from meshq.runtime.tls import SYSTEM_TLS_FILES, ClientTlsFiles, ReloadingTlsContext

if TYPE_CHECKING:
    from meshq.redis.connection import RedisEndpoint
    from meshq.redis.remote import RemoteRedis

logger = logging.getLogger(__name__)

PasswordProvider = Callable[[], str]
"""Returns the password for the next connection. If no provider is given, the password in the URL is used."""


def create_broker(
    url: str,
    name: str,
    service: str,
    clock: Clock,
    tls_files: ClientTlsFiles,
    get_password: PasswordProvider | None = None,
) -> Broker:
    """Create a broker client, which is not open yet.

    Args:
        url: An AMQP URL, or `embedded:` for an in-process broker.
        name: The client name shown in the broker's management tools.
        service: The user name on the embedded broker.
        clock: The clock for timeouts and timestamps.
        tls_files: The certificate files for an amqps URL.
        get_password: Overrides the password in the URL.

    Raises:
        ValueError: The URL is invalid.
        OSError: A certificate file cannot be loaded.
    """
    if url == "embedded:":
        from meshq.broker.embedded.broker import EmbeddedHub

        return EmbeddedHub(path=None, clock=clock).connect(service)
    from meshq.broker.rabbitmq.broker import AmqpBroker

    tls_context = ReloadingTlsContext(tls_files) if split_server_url(url).scheme == "amqps" else None
    return AmqpBroker(url, name=name, clock=clock, tls=tls_context, password=get_password)


def create_registry(url: str, mesh: str, clock: Clock, tls_files: ClientTlsFiles = SYSTEM_TLS_FILES) -> Registry:
    """Create a registry client for a Redis URL, or an in-process registry for `embedded:`.

    Raises:
        ValueError: The URL is not supported.
        OSError: A certificate file cannot be loaded.
    """
    from meshq.registry.redis.registry import RedisRegistry

    return RedisRegistry(_create_redis_endpoint(url, clock, tls_files, get_password=None), mesh)


def create_registry_and_store(
    url: str,
    mesh: str,
    clock: Clock,
    tls_files: ClientTlsFiles = SYSTEM_TLS_FILES,
    get_password: PasswordProvider | None = None,
) -> tuple[Registry, Store]:
    """Create a registry client and a store client. They have separate connections, except to the Sentinels.

    It raises the same errors as `create_registry`.
    """
    from meshq.registry.redis.registry import RedisRegistry
    from meshq.store.client import RedisStore

    endpoint = _create_redis_endpoint(url, clock, tls_files, get_password)
    return RedisRegistry(endpoint, mesh), RedisStore(endpoint, mesh)


def create_remote_redis(
    url: str, tls_files: ClientTlsFiles, get_password: PasswordProvider | None = None
) -> RemoteRedis:
    """Create the endpoint of a Redis URL. It raises the same errors as `create_registry`."""
    from meshq.redis.remote import RemoteRedis

    tls_context = ReloadingTlsContext(tls_files) if split_server_url(url).scheme.startswith("rediss") else None
    return RemoteRedis(url, tls=tls_context, password=get_password)


def create_spool(directory: Path | None, max_bytes: int) -> Spool | None:
    """Open the spool in `directory`, limited to `max_bytes` bytes. Return None if `directory` is None.

    Raises:
        StorageUnavailableError: The directory is locked by another process or cannot be used.
    """
    if directory is None:
        return None
    from meshq.broker.spool.disk import DiskSpool

    return DiskSpool(directory, max_bytes)


def create_blob_store(url: str, mesh: str) -> BlobStore | None:
    """Create the object store of `mesh`, which connects on first use. Return None if `url` is empty.

    Raises:
        ValueError: The URL is invalid.
    """
    if not url:
        return None
    from meshq.broker.blobs import ObjectStore

    return ObjectStore(parse_blob_url(url), mesh)


def create_tracer(
    environment: Mapping[str, str], resource_attributes: Mapping[str, str], clock: Clock, messaging_system: str = ""
) -> Tracer | None:
    """Create a tracer from OpenTelemetry's environment variables.

    Args:
        environment: The variables that determine whether tracing is enabled. The SDK reads the others itself.
        resource_attributes: Resource attributes. They override OTEL_SERVICE_NAME, which may be meant for the app: a
            sidecar reports under its service's name.
        clock: The source of span timestamps.
        messaging_system: The value of the `messaging.system` attribute.

    Returns:
        None if no OTLP endpoint is set, tracing is disabled, or OpenTelemetry is not installed.
    """
    if not (environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or environment.get("OTEL_EXPORTER_OTLP_ENDPOINT")):
        return None
    disabled = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    exporters = {name.strip() for name in (environment.get("OTEL_TRACES_EXPORTER") or "otlp").lower().split(",")}
    if disabled or "none" in exporters:
        return None
    if unsupported_exporters := exporters - {"otlp"}:
        logger.warning(
            "OTEL_TRACES_EXPORTER: meshq ignores %s; it supports only otlp", ", ".join(sorted(unsupported_exporters))
        )
    if "otlp" not in exporters:
        return None
    protocol = environment.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or environment.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    if protocol and protocol != "http/protobuf":
        logger.warning(
            "meshq ignores the OTLP protocol %s and exports spans as http/protobuf: "
            "set OTEL_EXPORTER_OTLP_TRACES_ENDPOINT to the collector's HTTP endpoint (usually port 4318)",
            protocol,
        )
    try:
        from meshq.runtime.tracing import OtelTracer
    except ModuleNotFoundError as error:
        logger.warning("no traces are sent, because %s", describe_missing_package(error))
        return None
    return OtelTracer(resource_attributes, clock, messaging_system)


def _create_redis_endpoint(
    url: str, clock: Clock, tls_files: ClientTlsFiles, get_password: PasswordProvider | None
) -> RedisEndpoint:
    if url == "embedded:":
        try:
            from meshq.redis.embedded.server import EmbeddedRedis
        except ModuleNotFoundError as error:
            raise ValueError(
                "set MESHQ_REGISTRY_URL to a Redis URL. The embedded registry is unavailable, because "
                + describe_missing_package(error)
            ) from error
        return EmbeddedRedis(clock)
    return create_remote_redis(url, tls_files, get_password)
