"""Route policies in the control API. Every sidecar applies a change within 2 s."""

from meshq.control import bodies
from meshq.control.errors import NotThere
from meshq.control.pictures import CurrentPicture
from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import HttpRequest, HttpResponse, as_json, method_not_allowed
from meshq.core.names import check_service
from meshq.core.policy_codec import policy_as_json
from meshq.formats.route_policy import RoutePolicy, doubts
from meshq.formats.yaml_file import Document
from meshq.ports import Clock
from meshq.settings import BadSettings

DOUBTS = b"Meshq-Doubts"


async def answer(
    pictures: CurrentPicture, clock: Clock, request: HttpRequest, service: str, *, dry_run: bool
) -> HttpResponse:
    if request.method == b"PUT":
        return await _put(pictures, clock, service, bodies.read(request), dry_run)
    if request.method not in (b"GET", b"HEAD", b"DELETE"):
        return method_not_allowed(b"GET, HEAD, PUT, DELETE", "send GET, PUT or DELETE for a route policy")
    checked(service)
    policy = (await pictures.now()).policies.get(service)
    if request.method == b"DELETE":
        await pictures.registry.put_policy(service, None)
    if policy is None:
        raise NotThere(f"{service} has no route policy: calls without a version go to its current major version")
    return HttpResponse(204, [], b"") if request.method == b"DELETE" else as_json(policy_as_json(policy))


async def _put(pictures: CurrentPicture, clock: Clock, service: str, data: object, dry_run: bool) -> HttpResponse:
    checked(service)
    picture = await pictures.now()
    try:
        model = Document({}).validate(RoutePolicy, data)
        policy = model.to_policy(service, now_ms=clock.mesh_ms(), previous=picture.policies.get(service))
    except (BadSettings, ValueError) as error:
        raise refuse(Code.BAD_REQUEST, f"the policy of {service}: {error}") from error
    if not dry_run:
        await pictures.registry.put_policy(service, policy)
    known = picture.services.get(service)
    response = as_json(policy_as_json(policy))
    if doubtful := doubts(policy, known.majors if known is not None else ()):
        response.headers.append((DOUBTS, "; ".join(doubtful).encode("ascii", "replace")))
    return response


def checked(service: str) -> str:
    """Returns the name. Raises Refused."""
    with refusing(Code.BAD_ADDRESS):
        return check_service(service)
