"""The sidecar's settings as one frozen value."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from meshq.core.names import EventAddress, Version
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.selectors import Address
from meshq.core.subscriptions.model import Subscription
from meshq.core.traffic.sinks import EventSink, ExternalWorker

DEFAULT_DNS_PORT = 3602
"""The default of MESHQ_DNS_PORT."""


class SettingError(NamedTuple):
    """A fault in a variable, an option or a file: where it is, and what to do."""

    location: str
    """`MESHQ_PORT`, `--port`, `apps[0] (orders).port`; "" if the message says it, or for a file as a whole."""
    message: str
    line: int | None = None

    def __str__(self) -> str:
        line_prefix = f"line {self.line}: " if self.line is not None else ""
        return f"{line_prefix}{self.location}: {self.message}" if self.location else f"{line_prefix}{self.message}"


@contextmanager
def collect_errors(errors: list[SettingError], name: str) -> Iterator[None]:
    """Appends a ValueError or OSError to `errors`, as a fault of the setting `name`."""
    try:
        yield
    except (ValueError, OSError) as error:
        errors.append(SettingError(name, str(error)))


class InvalidSettingsError(Exception):
    """Reports all faults of the settings at once."""

    def __init__(self, errors: list[SettingError]) -> None:
        super().__init__("; ".join(map(str, errors)))
        self.errors = errors


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of one sidecar. Durations are seconds, sizes bytes.

    The text under a field is its meaning in docs/settings.md: `make docs` writes it there."""

    service: str
    """The name of the service: a DNS label such as `orders`."""
    service_version: Version
    """The app's version, by SemVer. Its major version decides which queues the sidecar consumes."""
    broker_url: str
    """`amqp[s]://user:password@host1,host2,host3/vhost`. Name every node of the cluster."""
    registry_url: str
    """`redis[s]://host:6379/0`, `redis[s]+sentinel://h1,h2,h3/name` or `redis[s]+cluster://h1,h2,h3`. Sentinels with a password of
    their own: `?sentinel_password=`."""
    serves: tuple[int, ...] = ()
    """Further majors that this app serves. List an old one for as long as the app still understands its callers."""
    app_port: int | None = None
    """The port on which the app listens. Leave it out for an app that only calls out, or that takes messages over the SDK's link."""
    app_health: str = ""
    """The path of the app's health probe. Choose one that is cheap and says whether the app can work now, not whether its dependencies
    can. Without a path the probe is a TCP connect."""
    app_host: str = ""
    """The `Host` that the app and its probe get, for an app that answers to one name only. Without it the app gets the caller's, and
    the probe `localhost:<port>`."""
    app_concurrency: int = 16
    """The most requests at the app at once: the number of its threads or workers. With more, messages wait in the app."""
    app_timeout: float = 60.0
    """How long the app may take to answer. Choose a little more than its slowest good answer takes."""
    mesh: str = "default"
    """The name of the mesh: the prefix of its keys in the registry. On the broker a mesh is a virtual host, which the broker's URL names."""
    port: int = 3600
    """The port for the app, on loopback: calls, the API and the SDK's link."""
    admin_port: int = 3601
    """The port for health and metrics, on all addresses: `/livez`, `/readyz`, `/metrics`, `/trace/<id>`, `/tap`."""
    dns_port: int = DEFAULT_DNS_PORT
    """The port of mesh DNS on loopback, UDP and TCP. Choose 53 where the pod's resolv.conf names the sidecar, because that file cannot
    name a port."""
    intercept: Mapping[int, Address] = field(default_factory=dict)
    """Ports on loopback that lead to a service, such as `8081=billing@1,8082=orders`."""
    host_ports: tuple[int, ...] = ()
    """Ports on loopback where the `Host` of a request chooses the service. Name the ports of the app's own URLs: 80 for
    `http://orders/`. The app itself cannot listen on them."""
    passthrough: tuple[str, ...] = ()
    """Hosts outside the mesh that the app may reach through the sidecar as its HTTP proxy, each `name` or `name:port`."""
    origins: str = "any"
    """Which web pages may call through the sidecar. Set `local` where a browser runs beside it: requests of pages from elsewhere get 403.
    `meshq dev` sets `local`."""
    domain: str = "mesh"
    """The last label of the mesh's host names: `orders.mesh`."""
    dns_capture: bool = False
    """Whether mesh DNS also answers the cluster's own names of services. Turn it on for an app whose URLs have those names, if all
    these services speak HTTP at `MESHQ_HOST_PORTS`."""
    subscribe: tuple[Subscription, ...] = ()
    """Events that the app always wants: `name:event@1=/path[:mode]`. In YAML also with patterns and filters, and `from` an
    existing queue or exchange."""
    publish: tuple[EventSink, ...] = ()
    """Events of the app that go as plain messages to an existing exchange or queue, and not to the mesh: a list in YAML, or the same as JSON, of
    `{event: orders.placed, to: {exchange: shop}}`."""
    call: tuple[ExternalWorker, ...] = ()
    """Services that are still plain AMQP clients and answer to `reply_to`: a list in YAML, or the same as JSON, of
    `{service: thumbnails, to: {queue: thumbnails}}`."""
    ordered: bool = False
    """Whether the service takes messages with `Meshq-Key`. It then has eight more queues, each with one consumer at a time."""
    durable: bool = True
    """Whether the service takes and makes durable calls, and subscribes to events. With `0` it has one queue for waited
    calls and one per instance for answers, instead of five."""
    max_body: int = 4 * 2**20
    """The largest body of a request or an answer. A broker with a smaller `max_message_size` lowers it."""
    max_header: int = 64 * 2**10
    """The most bytes that the header fields of a message may take, and the longest request line."""
    max_memory: int = 128 * 2**20
    """Memory for messages under way; the sidecar itself takes 50 MiB more. Give it half of the container's memory. Beyond it messages stay
    in their queues, and large requests of the app wait to be read."""
    retry: RetryPolicy = RetryPolicy()  # noqa: RUF009 - a NamedTuple: immutable
    """Attempts of a durable message, and the delays before the second, the third and so on. `retry` in the service's route policy
    takes its place."""
    instance: str = ""
    """The id of this instance. Set it only if the platform has a better one than host name and six random characters."""
    workload: str = ""
    """The Deployment that runs this instance: majors of one Deployment replace each other. By default it is derived
    from the pod's name."""
    wait_for: tuple[Address, ...] = ()
    """Services without which the app cannot begin: the sidecar is not ready before each has a ready instance. Two that wait for each
    other wait for ever."""
    log_events: tuple[EventAddress, ...] = ()
    """Events that the broker logs, so that subscriptions can replay them: the last 7 days of each event, at most 1
    GiB."""
    tls_ca: Path | None = None
    """The certificate authorities for `amqps` and `rediss`. By default the system's. The three files are read again
    when they change."""
    tls_cert: Path | None = None
    """The client's certificate for broker and registry."""
    tls_key: Path | None = None
    """The key of that certificate."""
    ack: str = "confirm"
    """When a durable message is accepted: `confirm`, when a majority of the broker's nodes has it; `spool`, when this disk has it."""
    spool_dir: Path | None = None
    """A directory that keeps durable messages while the broker is away. Put it on a volume that outlives the pod if the messages must.
    Without it there is no spool."""
    spool_limit: int = 256 * 2**20
    """The most that the spool takes on its disk."""
    drain_timeout: float = 25.0
    """How long the sidecar waits for running requests after SIGTERM. Choose a few seconds less than the pod's
    `terminationGracePeriodSeconds`."""
    api_token: str = ""
    """The token that requests have to show in `Meshq-Token`: on the sidecar's port, and at the control API. The app never receives it."""
    app_token: str = ""
    """A token that the app receives in `Meshq-App-Token` with every request, so that it can tell its sidecar from others. Set it for an
    app on the SDK too, which then refuses `Meshq-*` fields without it."""
    log_level: str = "info"
    """The lowest level that is logged."""
    log_format: str = ""
    """The format of the log. By default `text` on a terminal and `json` elsewhere."""
    access_log: bool = False
    """Whether the log has a line for each call and event of the app, and for each attempt. The lines are JSON if the
    log is."""

    @property
    def majors(self) -> tuple[int, ...]:
        """The majors whose topics this instance consumes; () for an app that only calls out."""
        return () if self.app_port is None else self.served_majors

    @property
    def served_majors(self) -> tuple[int, ...]:
        """The majors that the app serves, also without a port once it has opened a link that takes messages."""
        return tuple(sorted({self.service_version.major, *self.serves}))
