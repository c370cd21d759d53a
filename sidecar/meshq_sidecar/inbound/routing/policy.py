"""Enforces this service's route policy on inbound messages."""

from collections.abc import Callable, Iterable

from meshq.core.delivery.paths import PathTable
from meshq.core.errors import Code, Problem
from meshq.core.jobs.allowances import JobLimit
from meshq.core.names import OPERATOR_NAME, format_service, get_namespace, is_trusted_in, parse_topic, topic_name
from meshq.core.protocol.message import Request
from meshq.core.registry.capture import ServicePort
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.subscriptions.model import Subscription
from meshq.core.subscriptions.paths import check_external_request
from meshq.core.traffic.routing import explain_isolation
from meshq.messaging.discovery.directory import SnapshotSource
from meshq_sidecar.inbound.delivery.identity import SenderIdentity
from meshq_sidecar.inbound.delivery.queue_source import QueueSource


class InboundPolicy:
    """Applies this service's route policy to inbound messages: allowed callers, retries and limits.

    The policy is read for every message, so a change takes effect immediately. If each service has its own broker user,
    the broker authenticates callers, and an `allow` list also rejects unauthenticated callers, who could claim any
    name. Otherwise the claimed name is trusted.

    Operator tools are callers too: `meshq call` and the control API can reach a service that has an `allow` list only
    if it includes `meshq-control`. A replayed dead letter is checked against the current permissions of its original
    sender.

    Without an `allow` list, a service behind an ingress NetworkPolicy is isolated: it accepts only its own namespace
    and the operator, except for captured calls to the ports that the policy leaves open.

    Args:
        service: Name of this service.
        snapshot_source: Provides the registry snapshot with the current route policy.
        max_body_bytes: MESHQ_MAX_BODY.
        max_stream_bytes: MESHQ_MAX_STREAM_BODY.
        default_retry_policy: Retry policy to use if the route policy has none.
        paths: The options of the app's paths, which can have their own retry policies.
        is_selected_by: Returns whether this pod is one of a Kubernetes Service's.
        list_subscriptions: Returns the app's subscriptions, whose paths are closed to the gateway's clients.
        verifies_callers: Whether the broker authenticates callers.
        has_controller: Whether a capture table should exist, so that a missing one does not mean "not isolated".
    """

    def __init__(
        self,
        service: str,
        snapshot_source: SnapshotSource,
        default_retry_policy: RetryPolicy,
        max_body_bytes: int,
        max_stream_bytes: int,
        *,
        paths: PathTable,
        is_selected_by: Callable[[ServicePort], bool],
        list_subscriptions: Callable[[], Iterable[Subscription]],
        verifies_callers: bool,
        has_controller: bool,
    ) -> None:
        self._service = service
        self.max_body_bytes = max_body_bytes
        self.max_stream_bytes = max_stream_bytes
        self.stream_too_large = Problem(
            Code.TOO_LARGE, f"the body exceeds the limit of {max_stream_bytes} bytes (MESHQ_MAX_STREAM_BODY)"
        )
        self._snapshot_source = snapshot_source
        self._default_retry_policy = default_retry_policy
        self._verifies_callers = verifies_callers
        self._paths = paths
        self._is_selected_by = is_selected_by
        self._list_subscriptions = list_subscriptions
        self._has_controller = has_controller
        self._namespace = get_namespace(service)

    def get_retry_policy(self, request: Request, subscription_path: bytes | None = None) -> RetryPolicy:
        """Return the retry policy of the path to which a message is delivered, or else that of the service."""
        options = self._paths.find(request.method, subscription_path or request.target)
        return options.retry or self.retry_policy

    @property
    def retry_policy(self) -> RetryPolicy:
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        return self._default_retry_policy if policy is None or policy.retry is None else policy.retry

    @property
    def limits(self) -> tuple[JobLimit, ...]:
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        return () if policy is None else policy.limits

    @property
    def has_ready_instance(self) -> bool:
        instances = self._snapshot_source.snapshot.get_instances(self._service)
        return any(instance.majors and instance.state is InstanceState.READY for instance in instances)

    def list_ready_instances(self) -> list[Instance]:
        instances = self._snapshot_source.snapshot.get_instances(self._service)
        return [instance for instance in instances if instance.state is InstanceState.READY]

    def list_ready_topics(self) -> list[str]:
        ready = self.list_ready_instances()
        return sorted({topic_name(self._service, major) for instance in ready for major in instance.majors})

    def get_purge_watermark(self, queue: str) -> int | None:
        """Return the mesh time of the latest purge of one of this service's queues, if there was one."""
        service = self._snapshot_source.snapshot.services.get(self._service)
        return None if service is None else service.purge_watermarks.get(queue)

    def count_ready_slots(self, topic: str) -> int | None:
        """Return the total capacity of the ready instances that serve a topic, or None without a current snapshot."""
        snapshot = self._snapshot_source.snapshot
        service = snapshot.services.get(self._service)
        if snapshot.stale or service is None:
            return None
        _, major = parse_topic(topic)
        ready = [instance for instance in service.get_instances(major) if instance.state is InstanceState.READY]
        return sum(max(1, instance.load.capacity) for instance in ready)

    def check(self, request: Request, sender: SenderIdentity, source: QueueSource) -> Problem | None:
        """Return the error for a message whose sender is not allowed, or whose body is too large.

        A call gets `unavailable` if `allow` is unreadable. Other messages must have passed `explain_unreadable`.
        """
        if source.holds_calls and (problem := self._check_allow_list_is_readable(sender)):
            return problem
        if source.holds_calls or source.holds_jobs:
            target_port = request.call.target_port if source.holds_calls and not request.is_durable else ""
            problem = self._check_allow_list(sender) or self._check_isolation(sender, target_port)
            if problem is not None and not self._is_own_scheduled_job(request, sender):
                return problem
        if request.external is not None and (
            problem := check_external_request(request.target, request.external, self._list_subscriptions())
        ):
            return problem
        if source.event_namespace and self._verifies_callers and not _belongs_to(sender, source.event_namespace):
            # RabbitMQ's topic permissions do not suffice: a sender can bypass them by letting its own queue
            # dead-letter a message to the event exchange.
            return Problem(
                Code.DENIED,
                f"the broker did not authenticate the event's publisher as a service of {source.event_namespace}",
            )
        if request.streamed_body is not None:
            has_calling_sidecar = request.call.needs_grant
            if not has_calling_sidecar:
                return Problem(Code.BAD_REQUEST, "the call has a streamed body, but no caller that could send it")
            declared_length = request.streamed_body.length or 0
            return self.stream_too_large if declared_length > self.max_stream_bytes else None
        if request.body is None or len(request.body) <= self.max_body_bytes:
            return None
        return Problem(Code.TOO_LARGE, f"the body exceeds the limit of {self.max_body_bytes} bytes (MESHQ_MAX_BODY)")

    def _check_allow_list_is_readable(self, sender: SenderIdentity) -> Problem | None:
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        return None if policy is None or sender.name == OPERATOR_NAME else policy.check_readable("allow")

    def explain_unreadable(self, source: QueueSource) -> str:
        """Return why the messages of a durable queue must wait for a readable route policy, or "" if they need not."""
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        if policy is None or not policy.unreadable_fields:
            return ""
        needed_fields = ["retry"]
        if not source.holds_callbacks:
            needed_fields.append("split")
        if source.holds_jobs:
            needed_fields += ["allow", "limits"]
        return policy.unreadable_reason if policy.check_readable(*needed_fields) else ""

    def _is_own_scheduled_job(self, request: Request, sender: SenderIdentity) -> bool:
        is_own = sender.name == self._service and (sender.verified or not self._verifies_callers)
        return is_own and request.is_job and request.durable_options.scheduled_ms > 0

    def check_caller(self, sender: SenderIdentity) -> Problem | None:
        """Return an error if every message of this sender would be denied."""
        problem = self._check_isolation(sender, target_port="")
        if problem is not None and problem.code is Code.DENIED and not self._list_unrestricted_ports():
            return problem
        return self._check_allow_list(sender)

    def _check_isolation(self, sender: SenderIdentity, target_port: str) -> Problem | None:
        """`target_port` is that of a captured call, or else ""."""
        is_identified = sender.verified or not self._verifies_callers
        if not self._namespace or (is_identified and is_trusted_in(sender.name, self._namespace)):
            return None
        snapshot = self._snapshot_source.snapshot
        row = snapshot.get_capture_caller(self._service)
        may_be_isolated = self._has_controller if row is None else row.is_isolated is not False
        if not may_be_isolated or snapshot.get_policy(self._service).allow is not None:
            return None
        if target_port and target_port in self._list_unrestricted_ports():
            return None
        if row is not None and row.is_isolated:
            return explain_isolation(self._service, sender.name)
        return Problem(  # a job is deferred
            Code.UNAVAILABLE,
            f"it is not known yet whether a NetworkPolicy protects {format_service(self._service)}: check Redis and "
            "meshq-controller, or list its callers under route.allow in its MeshService",
        )

    def _list_unrestricted_ports(self) -> list[str]:
        ports = self._snapshot_source.snapshot.unrestricted_ports.get(self._service, ())
        return [port.target_port for port in ports if self._is_selected_by(port)]

    def _check_allow_list(self, sender: SenderIdentity) -> Problem | None:
        policy = self._snapshot_source.snapshot.policies.get(self._service)
        if policy is None or policy.allow is None:
            return None
        service = format_service(policy.service)
        name = format_service(sender.name) or "an anonymous caller"
        if self._verifies_callers and not sender.verified:
            return Problem(
                Code.DENIED,
                f"{service} accepts calls only from certain services, and the broker did not authenticate this "
                f"call as coming from {name}: give the caller a broker user named after its service",
            )
        if sender.name in policy.allow:
            return None
        return Problem(Code.DENIED, f"the route policy of {service} does not allow calls from {name}")

    def check_publisher(self, broker_user: str) -> Problem | None:
        """Apply `check_caller` to an undecodable message, of which only the publishing broker user is known.

        The check is skipped if this service or an operator republished the message, because the publisher is then not
        the original sender.
        """
        if not self._verifies_callers or broker_user in (self._service, OPERATOR_NAME):
            return None
        return self.check_caller(SenderIdentity(broker_user, verified=bool(broker_user)))


def _belongs_to(sender: SenderIdentity, namespace: str) -> bool:
    return sender.verified and is_trusted_in(sender.name, namespace)
