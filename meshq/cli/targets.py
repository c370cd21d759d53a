"""Parses the service versions that commands take, finds their namespaces, and reports names that match nothing.

A version is written `ocr`, `ocr@1` or `ocr.v1`, and with a namespace `ocr.shop@1` or `-n shop ocr@1`.

A service has a name, which users type (`ocr.shop`), and an internal identifier (`Target.id`). Both include the
Kubernetes namespace, if there is one. A topic is an identifier followed by a major version, as in `ocr.v1`.

A command narrows its argument in steps:

1. `parse_target` parses the text.
2. `Target.within` or `select_target` applies -n and -A.
3. `resolve_target` queries the mesh for the namespace, if that is still unspecified.
4. `resolve_version` or `resolve_versions` queries the major versions, if the command needs them.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any

import typer

from meshq.cli.clients.connect import build_request, open_client, request_json
from meshq.cli.clients.mesh import ApiError, ConnectionFailedError, MeshClient, MeshUnreachableError
from meshq.cli.options import check_namespace_options, make_validator
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.names import (
    InvalidNameError,
    format_service,
    format_topic,
    get_namespace,
    parse_major,
    parse_service,
    qualify,
    resolve_service,
    service_from_fields,
    split_namespace,
)

MajorsByService = Mapping[str, Collection[int]]
"""The major versions of each service, by its identifier."""


@dataclass(frozen=True)
class Target:
    """A service, or one of its major versions. In a listing, it can also stand for several services."""

    service: str
    """The name without its namespace, or "" for every service."""
    major: int | None = None
    namespace: str | None = None
    """Empty if the service has none. None if it is unspecified, so that the target matches in every namespace."""
    all_namespaces: bool = False
    """Whether to leave the namespace unspecified (-A), instead of finding the one that has the service."""

    @classmethod
    def from_id(cls, service_id: str, major: int | None = None) -> Target:
        service, namespace = split_namespace(service_id)
        return cls(service, major, namespace)

    @classmethod
    def from_name(cls, name: str, major: int | None = None) -> Target:
        """Parse `ocr.shop`, or `ocr`, whose namespace is unspecified. Raise InvalidNameError if it is invalid."""
        service, namespace = split_namespace(parse_service(name))
        return cls(service, major, namespace or None)

    @property
    def id(self) -> str:
        return qualify(self.service, self.namespace or "")

    @property
    def name(self) -> str:
        """The service as users and the control API write it: `ocr` or `ocr.shop`."""
        return format_service(self.id)

    def __str__(self) -> str:
        if not self.service:
            return f"the namespace {self.namespace}"
        return self.name if self.major is None else f"{self.name}@{self.major}"

    def within(self, namespace: str | None) -> Target:
        """Apply the -n option. Raise a usage error if the target names another namespace."""
        if namespace and self.namespace not in (None, namespace):
            raise typer.BadParameter(f"{self} is not in the namespace {namespace}", param_hint="--namespace")
        return replace(self, namespace=namespace) if namespace else self

    def includes(self, service_id: str) -> bool:
        service, namespace = split_namespace(service_id)
        return self.service in ("", service) and self.namespace in (None, namespace)

    def matches(self, row: Mapping[str, Any]) -> bool:
        """Return whether a control API record, such as an instance, a queue or a service, belongs to the target."""
        if not self.includes(get_service_id(row)):
            return False
        return self.major is None or self.major in get_majors(row)


def get_service_id(row: Mapping[str, Any]) -> str:
    """Return the identifier of the service that a control API record belongs to.

    The name in the identifier is empty for a queue that belongs to no service.
    """
    if row.get("topic"):
        service_id, _, _ = str(row["topic"]).rpartition(".v")
        return service_id
    return service_from_fields({"service": row.get("name", ""), **row})


def get_majors(row: Mapping[str, Any]) -> set[int]:
    """Return the major versions that a control API record belongs to."""
    if row.get("versions"):
        return {major for version in row["versions"] for major in get_majors(version)}
    if "major" in row:
        return {row["major"]}
    if row.get("topic"):
        _, _, major = row["topic"].rpartition(".v")
    elif row.get("version"):
        major, _, _ = row["version"].partition(".")
    else:
        return set()
    return {int(major)} if major.isdecimal() else set()


def parse_target(text: str) -> Target:
    """Parse `ocr`, `ocr@1` or `ocr.v1`, each with an optional namespace. Raise `typer.BadParameter` otherwise."""
    name, at_sign, major = format_topic(text).partition("@")
    try:
        return Target.from_name(name, parse_major(major) if at_sign else None)
    except InvalidNameError as error:
        raise typer.BadParameter(f"{error}; expected a form such as orders or orders@2") from error


def select_target(target: Target | None, namespace: str | None, all_namespaces: bool) -> Target | None:
    """Combine a listing's SERVICE argument with -n and -A. Return None if they select everything."""
    if target is None:
        check_namespace_options(namespace, all_namespaces)
        return Target(service="", namespace=namespace) if namespace else None
    check_namespace_options(namespace or target.namespace, all_namespaces)
    return replace(target.within(namespace), all_namespaces=all_namespaces)


def address_callback(validate: Callable[[str], object]) -> Callable[[str | None], str | None]:
    """Return a typer callback for an address that may have a version selector, and may be written as a topic."""
    check = make_validator(validate)
    return lambda text: None if text is None else check(format_topic(text))


def target_argument(help: str) -> Any:
    return typer.Argument(metavar="SERVICE", help=help, parser=parse_target, show_default=False)


TargetArgument = Annotated[Target, target_argument("Service or major version: orders or orders@2.")]
TargetFilter = Annotated[Target | None, target_argument("Only this service or major version: orders or orders@2.")]


def fetch_majors(mesh_client: MeshClient) -> MajorsByService:
    """Return the major versions of every registered service."""
    rows = request_json(mesh_client, build_request("GET", "/v1/services"))
    return {get_service_id(row): get_majors(row) for row in rows}


def find_namespace(target: Target, known_services: Collection[str]) -> Target:
    """Return the target with the namespace of the only known service that has its name, or else unchanged.

    Raises:
        typer.BadParameter: Several namespaces have a service with this name.
    """
    if target.namespace is not None or target.all_namespaces:
        return target
    try:
        service_id = resolve_service(target.service, known_services)
    except InvalidNameError as error:
        raise typer.BadParameter(str(error)) from error
    return Target.from_id(service_id, target.major) if service_id in known_services else target


def resolve_target(mesh_client: MeshClient, target: Target, *, must_exist: bool = True) -> Target:
    """Like `find_namespace`, but query the mesh.

    If the control API responds but cannot list the services, the target is returned unchanged, without a namespace.

    Raises:
        ApiError: `must_exist` is set, and the name is unknown in a mesh whose services all have namespaces.
    """
    if target.namespace is not None or target.all_namespaces:
        return target
    try:
        services = fetch_majors(mesh_client)
    except ConnectionFailedError:
        raise
    except ApiError, MeshUnreachableError:
        return target
    target = find_namespace(target, services)
    all_have_namespaces = bool(services) and all(get_namespace(service) for service in services)
    if must_exist and target.namespace is None and all_have_namespaces:
        raise ApiError(f"{describe_unknown(target, services)} (to name a service that is not registered, add -n)")
    return target


def suggest_service(target: Target, known_services: Collection[str]) -> str:
    """Like `suggest_name`, with the names of the known services written in the same form as the target's."""
    known_targets = [Target.from_id(service) for service in known_services]
    names = [known.name if target.namespace else known.service for known in known_targets]
    return suggest_name(target.name, names)


def describe_unknown(target: Target, majors_by_service: MajorsByService) -> str:
    """Return a message that suggests the closest name if the target does not exist, and "" if it does."""
    services = list(filter(target.includes, majors_by_service))
    if not services and not target.service:
        namespaces = [get_namespace(service) for service in majors_by_service if get_namespace(service)]
        suggestion = suggest_name(str(target.namespace), namespaces)
        return f"no service is registered in {target}{suggestion}"
    if not services:
        return f"no service named {target.name} is registered{suggest_service(target, majors_by_service)}"
    majors = sorted({major for service in services for major in majors_by_service[service]})
    if target.major is None or target.major in majors:
        return ""
    existing_versions = ", ".join(f"v{major}" for major in majors)
    return f"{target.name} has no v{target.major}; it has {existing_versions}"


def describe_unregistered(mesh_client: MeshClient, target: Target) -> str:
    """Like `describe_unknown`, but query the mesh. The message is only a hint, so a failed query also returns ""."""
    try:
        return describe_unknown(target, fetch_majors(mesh_client))
    except ApiError, MeshUnreachableError:
        return ""


def describe_absent(mesh_client: MeshClient, target: Target) -> str:
    """Like `describe_unregistered`, but also return a message if the target is scaled to zero."""
    with suppress(ApiError, MeshUnreachableError):
        services = filter(target.matches, request_json(mesh_client, build_request("GET", "/v1/services")))
        prefix = "" if target.major is None else f"{target.major}."
        versions = [row for service in services for row in service["versions"] if row["version"].startswith(prefix)]
        if any(row.get("scaledToZero") for row in versions) and not any(row["instances"] for row in versions):
            return f"{target} is scaled to zero"
    return describe_unregistered(mesh_client, target)


def resolve_versions(mesh_client: MeshClient, target: Target) -> list[Target]:
    """Return the target if it names a major version, and otherwise each major version of its services.

    Raises:
        ApiError: The service is not registered.
    """
    if target.major is not None and not target.all_namespaces:
        return [target]
    majors_by_service = fetch_majors(mesh_client)
    if message := describe_unknown(target, majors_by_service):
        raise ApiError(message)
    return [
        Target.from_id(service, major)
        for service in filter(target.includes, majors_by_service)
        for major in sorted(majors_by_service[service])
        if target.major in (None, major)
    ]


def resolve_version(mesh_client: MeshClient, target: Target) -> Target:
    """Return the one major version that a command changes. Raise a usage error if the service has several."""
    versions = resolve_versions(mesh_client, target)
    if len(versions) != 1:
        raise typer.BadParameter(f"{target} has several major versions: specify {' or '.join(map(str, versions))}")
    return versions[0]


@contextmanager
def open_client_for(control: str | None, target: Target, namespace: str | None) -> Iterator[tuple[MeshClient, Target]]:
    """Like `open_client`, for a command that acts on one service. Also yield the target with its namespace resolved.

    If a request fails with 404 because the service is unknown, the error suggests the closest name.
    """
    target = target.within(namespace)
    with open_client(control) as mesh_client:
        target = resolve_target(mesh_client, target)
        try:
            yield mesh_client, target
        except ApiError as error:
            if error.status != 404:
                raise
            if message := describe_unregistered(mesh_client, replace(target, major=None)):
                raise ApiError(message, error.status, error.body) from error
            raise
