"""Sends the gateway's calls: through the mesh, or directly to the pods and ports that the mesh does not serve.

A backend is either an `Address` (a mesh service) or a `ServicePort` (a port of a Kubernetes Service). The proxy calls
`resolve` for each request, and passes the resulting destination to `call`. That reaches an `Address` through the broker
with the gateway's own sidecar, and a `ServicePort` over plain HTTP.
"""

import random
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure, get_error_code, get_header
from meshq.core.http.url_rewriting import PathMount, add_mount_prefix
from meshq.core.names import get_namespace
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS, Call, CaptureOptions
from meshq.core.registry.capture import CaptureCaller
from meshq.core.registry.current_version import TERMINATING_STATES
from meshq.core.registry.instances import Instance, Snapshot
from meshq.core.selectors import Address
from meshq.core.traffic.capture import find_mesh_only_reason, find_policy_reason
from meshq.gateway.config.fields import ServicePort
from meshq.http.client_pool import ClientPool, Endpoint
from meshq.messaging.caller import Caller
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import noop

MAX_ENDPOINTS_PER_CALL = 3
"""How many endpoints may refuse the connection before a call fails. It is ingress-nginx's default."""
MAX_DIRECT_MIRRORS = 16
"""The limit of mirrored requests in flight outside the mesh. Each holds a body that no client is waiting for."""
_ERROR_CODES = {FailureKind.TIMEOUT: Code.DEADLINE, FailureKind.CONNECTION_REFUSED: Code.UNAVAILABLE}


class ReadyEndpoints(NamedTuple):
    """The ready endpoints of a Service port."""

    direct: Sequence[Endpoint]
    """The endpoints that have no sidecar, as far as Kubernetes objects show."""
    meshed: Sequence[Address | None]
    """The mesh address of each endpoint that has one; None if its service name is invalid."""
    secondary: Sequence[Endpoint]
    """The meshed endpoints that are not an app port; empty if Kubernetes objects show an access rule for them."""
    known_sidecars: Mapping[str, Collection[str]]
    """For each mesh service to which the endpoints may belong, the instance IDs of the pods that show its sidecar."""
    cluster_address: Endpoint
    """The Service's cluster IP and port, under which the capture table lists it."""


EndpointTable = Mapping[ServicePort, ReadyEndpoints]
"""The ready endpoints of each Service port. An invalid backend has no entry."""


class BackendClient:
    """Sends calls to backends inside and outside the mesh."""

    def __init__(self, caller: Caller, pool: ClientPool) -> None:
        self.sender = caller.sender
        self.endpoints: EndpointTable = {}
        """The only addresses to which the gateway forwards requests. It may be replaced at any time."""
        self._recognized_registrations: set[tuple[str, str, int]] = set()
        """(service, instance ID, generation) of the registered sidecars whose pods an earlier endpoint table showed."""
        self._caller = caller
        self._namespace = get_namespace(caller.sender.service)
        self._pool = pool
        self._direct_mirrors_in_flight = 0

    def set_endpoints(self, endpoints: EndpointTable) -> None:
        """Replace the endpoint table, and remember which registrations belong to the pods of the old one.

        A registration can outlast its pod, because snapshots lag and a killed sidecar does not deregister. It must not
        count as an unrecognized sidecar then, which would stop the requests to the remaining pods.
        """
        snapshot = self.sender.snapshots.snapshot
        self._recognized_registrations = {
            (service, instance.id, instance.generation)
            for old_endpoints in self.endpoints.values()
            for service, instance_ids in old_endpoints.known_sidecars.items()
            for instance in snapshot.get_instances(service)
            if instance.id in instance_ids or self._is_recognized(instance)
        }
        self.endpoints = endpoints

    def _is_recognized(self, instance: Instance) -> bool:
        return (instance.service, instance.id, instance.generation) in self._recognized_registrations

    def resolve(self, backend: Address | ServicePort) -> Address | ServicePort | None:
        """Return the current destination, or None if it is invalid. A bare name is in the gateway's namespace.

        The mesh gets the share of a Service's requests that its ready pods with sidecars would get from Kubernetes.
        """
        if isinstance(backend, Address):
            return backend.qualify(self._namespace)
        endpoints = self.endpoints.get(backend)
        if endpoints is None:
            address = backend.mesh_address
            if address is None or address.port is not None:
                return None
            # A Service without a selector becomes valid when its service registers.
            return address if self._is_mesh_only(address.service, has_known_sidecars=False) else None
        if self._may_bypass_sidecars(endpoints):
            return backend
        address = random.choice(endpoints.meshed) if endpoints.meshed else backend.mesh_address
        if any(self._is_mesh_only(service, bool(ids)) for service, ids in endpoints.known_sidecars.items()):
            return address
        if not endpoints.direct or self._fails_closed(endpoints.cluster_address):
            return address if backend.is_meshed else backend
        has_sidecar = random.randrange(len(endpoints.meshed) + len(endpoints.direct)) < len(endpoints.meshed)
        return address if has_sidecar else backend

    def _may_bypass_sidecars(self, endpoints: ReadyEndpoints) -> bool:
        """Return whether the sidecars would refuse the port because it is not captured, and no access rule applies."""
        if not endpoints.secondary:
            return False
        snapshot = self.sender.snapshots.snapshot
        own_row = snapshot.captured_ports.get(endpoints.cluster_address)
        if own_row is not None and own_row.may_use_mesh:
            return False
        numbers = {number for _, number in endpoints.secondary}
        return not any(_is_captured_or_restricted(snapshot, service, numbers) for service in endpoints.known_sidecars)

    def _fails_closed(self, cluster_address: Endpoint) -> bool:
        """Return whether captured calls to a Service port must not pass through, as in strict mode."""
        snapshot = self.sender.snapshots.snapshot
        port = snapshot.captured_ports.get(cluster_address)
        if port is None:
            return False
        return bool(find_mesh_only_reason(snapshot, port, CaptureCaller(service=self.sender.service)))

    def _is_mesh_only(self, service: str, has_known_sidecars: bool) -> bool:
        """Return whether a direct request could bypass the service's policy or settings, or an unrecognized sidecar."""
        snapshot = self.sender.snapshots.snapshot
        if not snapshot.scope.covers(service):
            return True
        if find_policy_reason(snapshot, service) or snapshot.requires_mesh(service):
            return True
        return not has_known_sidecars and any(
            instance.state not in TERMINATING_STATES and not self._is_recognized(instance)
            for instance in snapshot.get_instances(service)
        )

    def should_stream(self, destination: Address | ServicePort, call: Call) -> bool:
        """Return whether a destination from `resolve` accepts a small request body while it is still arriving."""
        return isinstance(destination, ServicePort) or self._caller.should_stream(replace(call, address=destination))

    def call(
        self, destination: Address | ServicePort, call: Call, on_response: Callable[[HttpResponse], None]
    ) -> Callable[[], None]:
        """Send a call to a destination from `resolve`, and return a function that cancels the call."""
        if isinstance(destination, Address):
            return self._caller.call(self._address_call(call, destination), on_response)
        endpoints = self.endpoints[destination]
        direct_endpoints = endpoints.direct
        if self._may_bypass_sidecars(endpoints):
            direct_endpoints = [*endpoints.direct, *endpoints.secondary]
        direct_call = _DirectCall(
            pool=self._pool,
            sender=self.sender,
            backend=destination,
            endpoints=direct_endpoints,
            call=call,
            on_response=on_response,
        )
        direct_call.send()
        return direct_call.cancel

    def _address_call(self, call: Call, address: Address) -> Call:
        if address.port is None:
            return replace(call, address=address)
        # A captured call would otherwise have no default timeout, and reach the app with the client's HTTP version.
        policy = self.sender.snapshots.snapshot.get_policy(address.service)
        default_timeout_ms = DEFAULT_TIMEOUT_MS if call.stream is None else None  # an upload may take longer
        timeout_ms = call.timeout_ms or policy.timeout_ms or default_timeout_ms
        options = CaptureOptions(may_pass_through=False, should_withdraw=lambda: False, group=address)
        return replace(call, address=address, timeout_ms=timeout_ms, protocol="", capture=options)

    def record_shed(self, backend: Address | ServicePort | None, route_label: str) -> None:
        """Record a request that is shed for lack of CPU, under its service if that is in the mesh."""
        destination = None if backend is None else self.resolve(backend)
        self._caller.shed(destination if isinstance(destination, Address) else Address(service=""), route_label)

    def mirror(self, backend: Address | ServicePort, call: Call) -> None:
        """Send a copy of a call, and discard its response."""
        destination = self.resolve(backend)
        if isinstance(destination, Address):
            self._caller.mirror(self._address_call(call, destination))
        elif destination is None or call.stream is not None or self._direct_mirrors_in_flight >= MAX_DIRECT_MIRRORS:
            self.sender.metrics.count("mirror_dropped")
        else:
            self._direct_mirrors_in_flight += 1
            headers = [*call.headers, (b"Meshq-Mirror", b"1")]
            self.call(destination, replace(call, headers=headers, accepts_stream=True), self._on_mirror_response)

    def _on_mirror_response(self, response: HttpResponse) -> None:
        self._direct_mirrors_in_flight -= 1
        if response.stream is not None:
            response.stream.cancel()


def _is_captured_or_restricted(snapshot: Snapshot, service: str, numbers: Collection[int]) -> bool:
    """Return whether a mesh service may have an access rule, or any captured Service leads to these ports of its pods."""
    if not snapshot.scope.covers(service) or find_policy_reason(snapshot, service) in ("allow", "policy-unknown"):
        return True
    namespace = get_namespace(service)
    tables = [table for name, table in snapshot.capture_tables.items() if get_namespace(name) == namespace]
    if not tables:  # only a table shows `defaultAccess` and `meshq policy`
        return True
    for table in tables:
        denies_by_default = any(not caller.service and caller.callees is not None for caller in table.callers)
        may_lack_rows = any(row.reason == "too-large" for row in table.ports[-1:]) or not table.ports
        if denies_by_default or may_lack_rows or service in table.policy_services:
            return True
    rows = [row for table in tables for row in table.ports if row.service == service]
    if any(row.is_strict or row.policy_mesh_only in ("allow", "policy-unknown") for row in rows):
        return True
    return any(number in numbers for row in rows if row.may_use_mesh for _, number in row.pod_ports)


class _DirectCall:
    """A call to a random endpoint. It moves on to another endpoint only if the request was never sent."""

    def __init__(
        self,
        pool: ClientPool,
        sender: Sender,
        backend: ServicePort,
        endpoints: Sequence[Endpoint],
        call: Call,
        on_response: Callable[[HttpResponse], None],
    ) -> None:
        self._pool = pool
        self._sender = sender
        self._backend = backend
        self._call = call
        self._on_response = on_response
        self._untried_endpoints = random.sample(endpoints, min(len(endpoints), MAX_ENDPOINTS_PER_CALL))
        self._started_at = sender.clock.monotonic()
        self._cancel_request: Callable[[], None] = noop
        self._is_cancelled = False

    @property
    def _remaining_seconds(self) -> float:
        timeout_seconds = (self._call.timeout_ms or DEFAULT_TIMEOUT_MS) / 1000
        return self._started_at + timeout_seconds - self._sender.clock.monotonic()

    def send(self) -> None:
        if not self._untried_endpoints:
            self._finish(Problem(Code.NO_INSTANCE, f"Service {self._backend} has no ready endpoint").as_response())
            return
        call = self._call
        headers = self._call.headers
        if call.prefix:
            headers = [pair for pair in headers if pair[0].lower() != b"x-forwarded-prefix"]
            headers.append((b"X-Forwarded-Prefix", call.prefix))
        request = HttpRequest(
            method=call.method.encode(),
            target=call.target,
            headers=headers,
            body=call.body,
            stream=call.stream,
            accepts_stream=call.accepts_stream,
        )
        endpoint = self._untried_endpoints.pop()
        self._cancel_request = self._pool.request(
            endpoint, request, self._remaining_seconds, partial(self._on_outcome, endpoint)
        )

    def cancel(self) -> None:
        self._is_cancelled = True
        self._cancel_request()

    def _on_outcome(self, endpoint: Endpoint, outcome: HttpResponse | RequestFailure) -> None:
        call = self._call
        if isinstance(outcome, HttpResponse):
            if call.prefix:
                host = get_header(call.headers, b"host") or b""
                mount = PathMount(call.prefix, host, host, call.target)
                outcome = outcome._replace(headers=add_mount_prefix(outcome.headers, mount))
            self._finish(outcome)
        elif outcome.kind is FailureKind.CONNECTION_REFUSED and self._untried_endpoints and self._remaining_seconds > 0:
            self.send()
        else:
            code = _ERROR_CODES.get(outcome.kind, Code.BAD_GATEWAY)
            self._finish(Problem(code, f"Service {self._backend} at {endpoint[0]}: {outcome.detail}").as_response())

    def _finish(self, response: HttpResponse) -> None:
        call = self._call
        call_id = secrets.token_hex(16)
        name = str(self._backend)
        now = self._sender.clock.monotonic()
        if self._is_cancelled:
            code = "client-closed"
        else:
            code = get_error_code(response) or str(response.status)
        self._sender.metrics.record_call(name, call.route, code, now - self._started_at)
        self._sender.journal.record_send(
            message_id=call_id,
            started_at=self._started_at,
            ended_at=now,
            topic=name,
            code=code,
            method=call.method,
            path=call.target,
            delay=None,
        )
        if not self._is_cancelled:
            response.headers.append((b"Meshq-Message-Id", call_id.encode()))
            self._on_response(response)
