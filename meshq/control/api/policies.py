"""Endpoints for route policies. Every sidecar applies a change within 2 s.

A route policy holds a service's traffic and scaling settings. A policy is managed if `meshq controller` derives it from
Kubernetes resources (its `owners`). This API does not replace a managed policy, and deletes one only with `force`.
Only a policy with the key `allow` changes an `allow` list.
"""

from typing import Annotated, Any

from fastapi import Header, Query, Request, Response

from meshq.control.api.auth import authorize_reveal
from meshq.control.api.blocking import WatchedSnapshot
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import Flag, Paging, RevealParam, ServiceName
from meshq.control.api.routers import YAML_BODY, change_router, error_responses, mark_incomplete, read_router
from meshq.control.errors import (
    ConflictError,
    NotFoundError,
    PreconditionFailedError,
    ReplicasNotReadyError,
    UnavailableError,
)
from meshq.core.errors import Code, as_problem_error
from meshq.core.names import format_service
from meshq.core.parsing.exact_numbers import dump_json
from meshq.core.registry.capture import is_table_name
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy, format_owners
from meshq.core.registry.route_policy_codec import copy_allow_list, read_policy, write_policy
from meshq.core.traffic.prescaling import Requirement
from meshq.policies.route_policy import RoutePolicy, find_policy_warnings
from meshq.policies.route_policy_json import FIELD_BY_KEY, policy_as_json
from meshq.policies.route_policy_secrets import find_replaced_values, redact_policy, restore_secrets
from meshq.registry.policy_writer import replace_policy
from meshq.registry.prescaler import prescale

POLICY_PATH = "/v1/routes/{service}"
MAX_LISTED_WARNINGS = 5
KEPT_ALLOW_WARNING = 'the allow list was kept: to allow all callers, set allow: "*"'
# The normalised form is a valid RoutePolicy. It is not a `response_model`, which would convert its values again.
_POLICY_RESPONSES: dict[int | str, dict[str, Any]] = {200: {"model": RoutePolicy}}


@read_router.get(
    "/v1/routes", response_model=None, responses={200: {"model": list[RoutePolicy]}, **error_responses(429)}
)
async def list_route_policies(
    snapshot: WatchedSnapshot, paging: Paging, request: Request, response: Response, reveal: RevealParam = False
) -> Any:
    """List the policies. If this release cannot read a part of one, the `Meshq-Incomplete` header says so."""
    authorize_reveal(request, reveal)
    policies = [policy for _, policy in sorted(snapshot.policies.items())]
    warnings = [policy.describe_unreadable() for policy in policies if policy.unreadable_fields]
    if len(warnings) > MAX_LISTED_WARNINGS:
        warnings[MAX_LISTED_WARNINGS:] = [f"{len(warnings) - MAX_LISTED_WARNINGS} more policies are unreadable"]
    mark_incomplete(response, *warnings)
    shown = [policy_as_json(each if reveal else redact_policy(each)) for each in policies]
    return _respond(paging.paginate(shown, "service"), response)


@read_router.get(POLICY_PATH, response_model=None, responses=_POLICY_RESPONSES | error_responses(404))
async def get_route_policy(
    service: ServiceName, mesh: Mesh, request: Request, response: Response, reveal: RevealParam = False
) -> Any:
    """Return the policy. To edit it without undoing a concurrent change, send its `ETag` in `If-Match`.

    If this release cannot read a part of the policy, the `Meshq-Warnings` header says so.
    """
    authorize_reveal(request, reveal)
    snapshot = await mesh.registry_cache.fetch_with_lost_policies()
    policy = snapshot.policies.get(service)
    if policy is None:
        raise _no_policy_error(service)
    response.headers["ETag"] = _get_etag(snapshot, service)
    _set_warnings(response, [policy.describe_unreadable(), _describe_lost_policy(snapshot, service)])
    return _respond(policy_as_json(policy if reveal else redact_policy(policy)), response)


@change_router.put(
    POLICY_PATH, response_model=None, responses=_POLICY_RESPONSES | error_responses(409, 412), openapi_extra=YAML_BODY
)
async def set_route_policy(
    service: ServiceName,
    body: RoutePolicy,
    mesh: Mesh,
    response: Response,
    dry_run: Annotated[Flag, Query(alias="dryRun", description="Validate the policy without storing it.")] = False,
    requires_replicas: Annotated[
        Flag,
        Query(
            alias="prescale",
            description="Store the policy only if each autoscaled version that gains traffic has the replicas for it. "
            "Otherwise, scale it up for 30 s and return 409 with `retryable: true`. Repeat the request every 5 s.",
        ),
    ] = False,
    discard: Annotated[
        list[str] | None,
        Query(
            description="A key to remove if its stored value is unreadable. Otherwise that stays until the body has the "
            "key. `allow` needs both, and so does an edit with `If-Match` that sets the same list again."
        ),
    ] = None,
    if_match: Annotated[
        str | None, Header(alias="If-Match", description="Store the policy only if the present one has this `ETag`.")
    ] = None,
    if_none_match: Annotated[
        str | None, Header(alias="If-None-Match", description="With `*`, store the policy only if there is none yet.")
    ] = None,
) -> Any:
    """Replace the policy, and return its normalised form. An `allow` list stays unless the body has that key.

    The `Meshq-Warnings` header lists likely mistakes, missing replicas and, without `If-Match`, the keys that were removed.

    A value that is `[redacted]`, as in a GET's response, keeps its stored credential. The `Meshq-Changed-Secrets` header
    lists the keys that change only in a credential, which the response does not show.
    """
    is_done = False
    while not is_done:  # another request, possibly at another replica, may write after the snapshot is read
        snapshot = await mesh.registry_cache.fetch_with_lost_policies()
        old_policy = snapshot.policies.get(service)
        _check_not_managed(old_policy)
        matching_etags = () if old_policy is None else ("*", _get_etag(snapshot, service))
        if if_none_match in matching_etags or (if_match is not None and if_match not in matching_etags):
            raise _changed_error(service)
        with as_problem_error(Code.BAD_REQUEST):
            if unknown_keys := sorted(set(discard or ()) - FIELD_BY_KEY.keys()):
                raise ValueError(f"discard: {unknown_keys[0][:80]!r} is not one of {', '.join(FIELD_BY_KEY)}")
            policy = body.to_policy(
                service, now_ms=mesh.clock.mesh_ms(), previous_policy=old_policy, discarded_keys=discard or ()
            )
            policy = restore_secrets(policy, old_policy)
        # An edit repeats the list that it has read, which must not override a newer one that the registry has lost.
        has_same_list = policy.allow is not None and policy.allow == snapshot.get_policy(service).allow
        is_repeated = has_same_list and if_match is not None and "allow" not in (discard or ())
        sets_allow = body.sets_allow and not is_repeated
        shortages = await _prescale(mesh, snapshot, policy, dry_run=dry_run)
        if shortages and requires_replicas and not dry_run:
            raise ReplicasNotReadyError(", and ".join(map(str, shortages)))
        is_done = dry_run or await _store(mesh, snapshot, service, policy, sets_allow=sets_allow)
    record = snapshot.services.get(service, ServiceRecord(service, majors={}))
    warnings = find_policy_warnings(policy, record.majors, record.instances)
    warnings.append(read_policy(service, write_policy(policy)).describe_unreadable())
    warnings += [str(each) if requires_replicas else f"{each}, so calls can time out" for each in shortages]
    if not body.sets_allow:
        warnings.append(_describe_lost_policy(snapshot, service) if policy.allow is None else KEPT_ALLOW_WARNING)
    saved_policy = policy_as_json(redact_policy(policy))
    replaced_keys = find_replaced_values(snapshot.get_policy(service), policy).keys() - {"allow"}
    if if_match is None and (removed_keys := sorted(replaced_keys - saved_policy.keys())):
        warnings.append(f"these keys of the previous policy were removed: {', '.join(removed_keys)}")
    _set_warnings(response, warnings)
    if old_policy is not None and (keys := _find_changed_secrets(old_policy, policy)):
        response.headers["Meshq-Changed-Secrets"] = ",".join(keys)
    return _respond(saved_policy, response)


async def _prescale(mesh: Mesh, snapshot: Snapshot, policy: Policy, *, dry_run: bool) -> list[Requirement]:
    sampler = mesh.scaling_sampler
    return await prescale(
        mesh.registry_cache.registry,
        snapshot,
        policy,
        mesh.clock.mesh_ms(),
        fallback_policies={} if sampler is None else sampler.get_fallback_policies(policy.service),
        dry_run=dry_run,
    )


def _find_changed_secrets(old_policy: Policy, new_policy: Policy) -> list[str]:
    old, new = policy_as_json(old_policy), policy_as_json(new_policy)
    old_shown, new_shown = policy_as_json(redact_policy(old_policy)), policy_as_json(redact_policy(new_policy))
    return [key for key in new if new[key] != old.get(key) and new_shown[key] == old_shown.get(key)]


@change_router.delete(POLICY_PATH, status_code=204, response_class=Response, responses=error_responses(404, 409))
async def delete_route_policy(
    service: ServiceName,
    mesh: Mesh,
    response: Response,
    force: Annotated[Flag, Query(description="Delete the policy even if a MeshService defines it.")] = False,
) -> None:
    """Delete the policy, except for its `allow` list. If it has one, the `Meshq-Warnings` header says so."""
    snapshot = await mesh.registry_cache.fetch_with_lost_policies()
    # The registry stores capture tables (the Service ports whose traffic sidecars intercept) like route policies, under
    # reserved service names. So this endpoint also deletes them.
    if service in snapshot.capture_tables:
        if not force:
            raise ConflictError(
                f"{format_service(service)} is a capture table, which is managed by meshq controller: "
                "add --force if its cluster has left the mesh"
            )
        await mesh.registry_cache.registry.put_capture_table(service, table=None)
        return
    if is_table_name(service):
        raise _no_policy_error(service)
    while True:
        policy = snapshot.policies.get(service)
        if not force:
            _check_not_managed(policy)
        discards_allow = force and "allow" in snapshot.get_policy(service).unreadable_fields
        remainder = None if discards_allow else copy_allow_list(policy, target=None)
        # Delete even if the snapshot has no policy, because a sidecar may have one that the registry has lost.
        if await _store(mesh, snapshot, service, remainder, sets_allow=discards_allow):
            break
        snapshot = await mesh.registry_cache.fetch_with_lost_policies()
    if policy is None:
        raise _no_policy_error(service)
    _set_warnings(response, [_describe_lost_policy(snapshot, service) if remainder is None else KEPT_ALLOW_WARNING])


async def _store(mesh: Mesh, snapshot: Snapshot, service: str, policy: Policy | None, *, sets_allow: bool) -> bool:
    """Return False if the policy has changed since `snapshot`, so that the request must start again."""
    is_stored = await replace_policy(mesh.registry_cache.registry, snapshot, service, policy, sets_allow=sets_allow)
    if not is_stored:
        latest = await mesh.registry_cache.fetch_with_lost_policies()
        if _get_etag(latest, service) == _get_etag(snapshot, service):  # another attempt would fail in the same way
            raise UnavailableError(f"cannot read the latest route policy of {format_service(service)}: try again")
    return is_stored


def _describe_lost_policy(snapshot: Snapshot, service: str) -> str:
    if not snapshot.is_policy_unknown(service):
        return ""
    return (
        f"the instances of {format_service(service)} have a route policy that Redis has lost, and keep any allow list "
        "in it: set allow again"
    )


def _respond(content: Any, response: Response) -> Response:
    """Serialise policies with the headers of `response`. FastAPI would round the numbers in a schedule's body."""
    body = dump_json(content, ensure_ascii=False, separators=(",", ":"))
    return Response(body, headers=response.headers, media_type="application/json")


def _set_warnings(response: Response, warnings: list[str]) -> None:
    if text := "; ".join(filter(None, warnings)):
        response.headers["Meshq-Warnings"] = text


def _check_not_managed(policy: Policy | None) -> None:
    if policy is not None and policy.check_readable("owners"):
        raise ConflictError(policy.describe_unreadable())
    if policy is None or not policy.owners:
        return
    remedy = "change the weights in that resource, and set other keys in a MeshService"
    if any(owner.is_rollout for owner in policy.owners):
        remedy = "wait until the Rollout has only one revision, or set the keys in a MeshService"
    for owner in policy.owners:
        if owner.kind == "MeshService":
            command = f"kubectl edit meshservice {owner.name} -n {owner.namespace}"
            remedy = f"change `route` or `scale` in the MeshService (`{command}`), or remove both blocks"
    raise ConflictError(
        f"the route policy of {format_service(policy.service)} is managed by {format_owners(policy.owners)}: {remedy}"
    )


def _get_etag(snapshot: Snapshot, service: str) -> str:
    return f'"{snapshot.policy_updated_ms.get(service, 0)}"'


def _changed_error(service: str) -> PreconditionFailedError:
    return PreconditionFailedError(
        f"the route policy of {format_service(service)} has changed since it was read, so nothing was stored: "
        "start your edit again"
    )


def _no_policy_error(service: str) -> NotFoundError:
    return NotFoundError(
        f"{format_service(service)} has no route policy: calls without a version go to its current major version"
    )
