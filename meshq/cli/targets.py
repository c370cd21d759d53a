"""Parses the service versions that commands take (`ocr`, `ocr@1` or `ocr.v1`), and reports names that match nothing."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from meshq.cli.client import ApiError, MeshClient, MeshUnreachableError
from meshq.cli.connect import build_request, open_client, request_json
from meshq.cli.options import make_validator
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.names import InvalidNameError, format_topic, parse_major, validate_service_name

MajorsByService = Mapping[str, Collection[int]]


@dataclass(frozen=True)
class Target:
    """A service, or one of its major versions."""

    service: str
    major: int | None = None

    def __str__(self) -> str:
        return self.service if self.major is None else f"{self.service}@{self.major}"

    def matches(self, row: Mapping[str, Any]) -> bool:
        """Return whether a control API record, such as an instance, a queue or a service, belongs to the target."""
        service = row.get("service") or row.get("name") or (row["topic"] or "").rpartition(".v")[0]
        return service == self.service and self.major in (None, *get_majors(row))


def get_majors(row: Mapping[str, Any]) -> set[int]:
    """Return the major versions that a control API record belongs to."""
    if row.get("versions"):
        return {major for version in row["versions"] for major in get_majors(version)}
    if "major" in row:
        return {row["major"]}
    major = (row.get("topic") or "").rpartition(".v")[2] or (row.get("version") or "").partition(".")[0]
    return {int(major)} if major.isdecimal() else set()


def parse_target(text: str) -> Target:
    """Parse `ocr`, `ocr@1` or `ocr.v1`. Raise `typer.BadParameter` for anything else."""
    service, at_sign, major = format_topic(text).partition("@")
    try:
        return Target(validate_service_name(service), parse_major(major) if at_sign else None)
    except InvalidNameError as error:
        raise typer.BadParameter(f"{error}; expected a form such as orders or orders@2") from error


def address_callback(validate: Callable[[str], object]) -> Callable[[str | None], str | None]:
    """Return a typer callback for an address that may have a version selector, and may be written as a topic."""
    check = make_validator(validate)
    return lambda text: check(text and format_topic(text))


def target_argument(help: str) -> Any:
    return typer.Argument(metavar="SERVICE", help=help, parser=parse_target, show_default=False)


TargetArgument = Annotated[Target, target_argument("Service or major version: orders or orders@2.")]
TargetFilter = Annotated[Target | None, target_argument("Only this service or major version: orders or orders@2.")]


def fetch_majors(mesh_client: MeshClient) -> MajorsByService:
    """Return the major versions of every registered service."""
    return {row["name"]: get_majors(row) for row in request_json(mesh_client, build_request("GET", "/v1/services"))}


def describe_unknown(target: Target, majors_by_service: MajorsByService) -> str:
    """Return a message that suggests the closest name if the target does not exist, and "" if it does."""
    majors = majors_by_service.get(target.service)
    if majors is None:
        return f"no service named {target.service} is registered{suggest_name(target.service, majors_by_service)}"
    if target.major is None or target.major in majors:
        return ""
    return f"{target.service} has no v{target.major}; it has {', '.join(f'v{major}' for major in sorted(majors))}"


def check_registered(mesh_client: MeshClient, target: Target) -> str:
    """Like `describe_unknown`, but query the mesh. The message is only a hint, so a failed query also returns ""."""
    try:
        return describe_unknown(target, fetch_majors(mesh_client))
    except (ApiError, MeshUnreachableError):
        return ""


def describe_absent(mesh_client: MeshClient, target: Target) -> str:
    """Like `check_registered`, but also return a message if the target is scaled to zero."""
    with suppress(ApiError, MeshUnreachableError):
        service = request_json(mesh_client, build_request("GET", f"/v1/services/{target.service}"))
        prefix = "" if target.major is None else f"{target.major}."
        versions = [row for row in service["versions"] if row["version"].startswith(prefix)]
        if any(row.get("scaledToZero") for row in versions) and not any(row["instances"] for row in versions):
            return f"{target} is scaled to zero"
    return check_registered(mesh_client, target)


def resolve_versions(mesh_client: MeshClient, target: Target) -> list[Target]:
    """Return the target if it names a major version, and otherwise each major version of its service.

    Raises:
        ApiError: The service is not registered.
    """
    if target.major is not None:
        return [target]
    majors_by_service = fetch_majors(mesh_client)
    if message := describe_unknown(target, majors_by_service):
        raise ApiError(message)
    return [Target(target.service, major) for major in sorted(majors_by_service[target.service])]


def resolve_version(mesh_client: MeshClient, target: Target) -> Target:
    """Return the one major version that a command changes. Raise a usage error if the service has several."""
    versions = resolve_versions(mesh_client, target)
    if len(versions) != 1:
        raise typer.BadParameter(f"{target} has several major versions: specify {' or '.join(map(str, versions))}")
    return versions[0]


@contextmanager
def open_client_for(control: str | None, target: Target | None) -> Iterator[MeshClient]:
    """Like `open_client`, but if a request fails with 404 because the service is unknown, suggest the closest name."""
    with open_client(control) as mesh_client:
        try:
            yield mesh_client
        except ApiError as error:
            if error.status == 404 and target and (message := check_registered(mesh_client, Target(target.service))):
                raise ApiError(message, error.status, error.body) from error
            raise
