"""An operator's commands to an instance: pause, resume, drain. The instance obeys at its next renewal, and cannot end a
pause itself. Each command returns the updated instance."""

from urllib.parse import unquote

from meshq.control import bodies
from meshq.control.errors import NotThere
from meshq.control.pictures import CurrentPicture
from meshq.core import views
from meshq.core.errors import Code, refuse, refusing
from meshq.core.findings import some
from meshq.core.http import HttpRequest, HttpResponse, as_json, method_not_allowed, no_such_path
from meshq.core.instances import Instance, Snapshot
from meshq.core.self_requests import parse_pause

SHOWN = 10


async def answer(pictures: CurrentPicture, request: HttpRequest, below: str, service: str | None) -> HttpResponse:
    """`below` is the path after `/v1/instances/`, still quoted."""
    ident, slash, what = (unquote(part) for part in below.partition("/"))
    if not slash:
        return method_not_allowed(b"GET, HEAD", "to change something, POST to .../pause, .../resume or .../drain")
    if what not in ("pause", "resume", "drain"):
        return no_such_path("here are /v1/instances/<id>, and /pause, /resume and /drain below it")
    if request.method != b"POST":
        return method_not_allowed(b"POST", f"send POST to tell the instance to {what}")
    return as_json(views.instance(await _order(pictures, request, ident, what, service)))


async def _order(
    pictures: CurrentPicture, request: HttpRequest, ident: str, what: str, service: str | None
) -> Instance:
    with refusing(Code.BAD_REQUEST):
        wanted = parse_pause(request.body) if what == "pause" else None
    if wanted is None:
        bodies.read_map(request, ())
    found = find(await pictures.now(), ident, service)
    if wanted is not None:
        there = await pictures.registry.pause(found.service, found.id, wanted.reason, wanted.for_ms, None)
    elif what == "resume":
        there = await pictures.registry.resume(found.service, found.id, None)
    else:
        there = await pictures.registry.order_drain(found.service, found.id)
    if not there:
        raise NotThere(f"{found.service}/{found.id} is gone")
    return find(await pictures.now(), found.id, found.service)


def find(picture: Snapshot, ident: str, service: str | None) -> Instance:
    """`service` is needed if several services have an instance with this id. Raises NotThere, Refused."""
    there = [i for each in picture.services.values() for i in each.instances if service in (None, i.service)]
    found = [i for i in there if i.id == ident]
    if len(found) > 1:
        services = ", ".join(sorted(i.service for i in found))
        raise refuse(
            Code.BAD_REQUEST,
            f"several services have an instance {ident}: {services}. Choose one with ?service= (--service)",
        )
    if not found:
        of = f" of {service}" if service is not None else ""
        known = some(sorted(i.id for i in there), SHOWN) or "none"
        raise NotThere(f"there is no instance {ident[:80]!r}{of}; instances known: {known}")
    return found[0]
