"""Picks adapters by the URLs in the settings. Only the chosen ones are imported, so a sidecar loads no unused code."""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from meshq.adapters.tls import SYSTEM, Files, Renewed
from meshq.interfaces import Broker, Clock, Registry, Spans, Spool, Store

logger = logging.getLogger(__name__)

Password = Callable[[], str]
"""Returns the password for the next connection. Without such a function, the password in the URL is used."""


def broker(url: str, name: str, service: str, clock: Clock, tls: Files, password: Password | None = None) -> Broker:
    """`name` appears in the broker's own tools. The embedded broker knows its clients by `service`. Raises ValueError
    for an invalid URL, OSError for an unreadable certificate."""
    if url == "embedded:":
        from meshq.adapters.embedded.broker import EmbeddedHub

        return EmbeddedHub(None, clock).connect(service)
    from meshq.adapters.amqp.broker import AmqpBroker

    secure = Renewed(tls) if url.startswith("amqps:") else None
    return AmqpBroker(url, name=name, clock=clock, tls=secure, password=password)


def registry(url: str, mesh: str, clock: Clock, tls: Files = SYSTEM, password: Password | None = None) -> Registry:
    """Raises ValueError for an unsupported URL, OSError for an unreadable certificate."""
    if url == "embedded:":
        from meshq.adapters.embedded.registry import EmbeddedRegistry

        return EmbeddedRegistry(clock)
    from meshq.adapters.redis.registry import RedisRegistry

    return RedisRegistry(url, mesh, tls=_renewed(url, tls), password=password)


def store(url: str, mesh: str, clock: Clock, tls: Files = SYSTEM, password: Password | None = None) -> Store:
    """The store is on the registry's server, with a connection of its own. Raises the same errors as `registry`."""
    if url == "embedded:":
        from meshq.adapters.embedded.store import EmbeddedStore

        return EmbeddedStore(clock)
    from meshq.adapters.redis.store import RedisStore

    return RedisStore(url, mesh, tls=_renewed(url, tls), password=password)


def spool(directory: Path | None, limit: int) -> Spool | None:
    """Raises meshq.adapters.lock.Unusable."""
    if directory is None:
        return None
    from meshq.adapters.spool.disk import DiskSpool

    return DiskSpool(directory, limit)


def spans(environment: Mapping[str, str], who: Mapping[str, str], clock: Clock, broker: str = "") -> Spans | None:
    """The tracer, or None unless OpenTelemetry's environment variables name a collector. `who` holds resource
    attributes. They override OTEL_SERVICE_NAME, which may be meant for the app: a sidecar reports under its service's
    name. `broker` is the value of `messaging.system`. The SDK reads the other variables itself."""
    if not any(environment.get(f"OTEL_EXPORTER_OTLP_{which}ENDPOINT") for which in ("", "TRACES_")):
        return None
    off = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    exporters = {name.strip() for name in (environment.get("OTEL_TRACES_EXPORTER") or "otlp").lower().split(",")}
    if off or "none" in exporters:
        return None
    if unsupported := exporters - {"otlp"}:
        logger.warning("OTEL_TRACES_EXPORTER: meshq ignores %s; it supports only otlp", ", ".join(sorted(unsupported)))
    if "otlp" not in exporters:
        return None
    protocols = (environment.get(f"OTEL_EXPORTER_OTLP_{which}PROTOCOL") for which in ("TRACES_", ""))
    if (protocol := next(filter(None, protocols), "http/protobuf")) != "http/protobuf":
        logger.warning(
            "meshq ignores the OTLP protocol %s and exports spans as http/protobuf: "
            "set OTEL_EXPORTER_OTLP_TRACES_ENDPOINT to the collector's HTTP endpoint (usually port 4318)",
            protocol,
        )
    try:
        from meshq.adapters.tracing import OtelSpans
    except ModuleNotFoundError as missing:
        logger.warning("no traces are sent, because %s is not installed: pip install 'meshq[tracing]'", missing.name)
        return None
    return OtelSpans(who, clock, broker)


def _renewed(url: str, tls: Files) -> Renewed | None:
    return Renewed(tls) if url.startswith("rediss") else None
