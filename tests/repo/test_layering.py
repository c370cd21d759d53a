"""Enforces the import layering, and that each third-party library is imported only by its owner.

The tables define what each package may import. A package without a row may import the shared layers, and must receive
its adapters as arguments.
"""

import ast

import pytest

from scripts.imports import FILES, ROOT, Import, find_all_imports, parse_imports

CORE_ALLOWED_IMPORTS = {
    *(
        "__future__",
        "abc",
        "collections",
        "collections.abc",
        "contextlib",
        "copy",
        "dataclasses",
        "enum",
        "types",
        "typing",
    ),
    *(
        "bisect",
        "datetime",
        "decimal",
        "difflib",
        "fractions",
        "functools",
        "heapq",
        "ipaddress",
        "itertools",
        "math",
        "operator",
        "re",
        "string",
    ),
    *("base64", "binascii", "hashlib", "hmac", "json", "msgpack", "struct", "urllib.parse", "email.utils", "zlib"),
}
"""The external modules that core may import. None is used to read a clock, draw random numbers, wait or do I/O."""

LIBRARY_OWNERS = {
    "pika": ("meshq.broker.rabbitmq",),
    "redis": ("meshq.registry.redis",),
    "sqlite3": ("meshq.broker.embedded", "meshq.broker.spool", "meshq.runtime.sqlite"),
    "httptools": ("meshq.http",),
    "prometheus_client": ("meshq.runtime.metrics",),
    "obstore": ("meshq.broker.blobs",),
    "dns": ("meshq.dns",),
    "grpc": ("meshq.scaling.keda_grpc",),
    "google.protobuf": ("meshq.scaling.keda_proto",),
    "httpx2": ("meshq.kube.client", "meshq.gateway.jwt_auth"),
    "h2": ("meshq.http.http2", "meshq.http.http2_client", "meshq.http.http2_session"),
    "hpack": ("meshq.http.http2_session",),
    "hyperframe": ("meshq.http.http2_session",),
    "h11": ("meshq.http.asgi",),
    **dict.fromkeys(
        ("fastapi", "starlette"),
        (
            *("meshq.sdk", "meshq.testing", "meshq.http.apis", "meshq.http.asgi", "meshq.control"),
            *("meshq.scaling.api_service", "meshq.scaling.app"),
            *("meshq.scaling.http", "meshq.scaling.external_metrics", "meshq.kube.webhook"),
        ),
    ),
    "a2wsgi": ("meshq.testing",),
    "uvicorn": ("meshq.http.asgi",),
    "opentelemetry": ("meshq.runtime.tracing",),
    "yaml": ("meshq.kube.manifest",),
    "cryptography": ("meshq.kube.certificates",),
    "jwt": ("meshq.gateway.jwt_auth",),
    "textual": ("meshq.cli.top",),
}
"""Maps each third-party library to the packages or modules that may import it."""

BASE_LAYER = ("meshq.core", "meshq.interfaces", "meshq.aio")
SHARED_LAYER = (
    *BASE_LAYER,
    "meshq.http.client_pool",
    "meshq.dns",
    "meshq.messaging.interop",
    "meshq.startup",
    "meshq.link",
    "meshq.messaging",
    "meshq.registry",
    "meshq.settings",
)
"""The layers that every component may import."""
ALLOWED_IMPORTS = {
    "meshq.core": (),
    "meshq.aio": ("meshq.core",),
    "meshq.startup": (),
    "meshq.interfaces": ("meshq.core",),
    "meshq.settings": ("meshq.core",),
    "meshq.policies": ("meshq.core", "meshq.settings"),
    "meshq.registry": BASE_LAYER,
    "meshq.http.client_pool": BASE_LAYER,
    "meshq.dns": BASE_LAYER,
    "meshq.link": BASE_LAYER,
    "meshq.messaging": BASE_LAYER,
    "meshq.messaging.interop": (*BASE_LAYER, "meshq.messaging"),
    "meshq.broker.rabbitmq": (*BASE_LAYER, "meshq.runtime.tcp", "meshq.runtime.tls"),
    "meshq.registry.redis": (*BASE_LAYER, "meshq.runtime.tcp"),
    "meshq.backends": (*BASE_LAYER, "meshq.adapters", "meshq.runtime.extras"),
    "meshq.broker.embedded": (*BASE_LAYER, "meshq.runtime.lock", "meshq.runtime.sqlite"),
    "meshq.scaling.keda_grpc": (*BASE_LAYER, "meshq.scaling.keda_proto", "meshq.runtime.tls"),
    "meshq.broker.spool": (*BASE_LAYER, "meshq.runtime.lock", "meshq.runtime.sqlite"),
    "meshq.runtime.sqlite": (*BASE_LAYER, "meshq.runtime.lock"),
    "meshq.adapters": BASE_LAYER,
    "meshq.sdk": ("meshq.core", "meshq.link", "meshq.aio"),
    "meshq.http.apis": ("meshq.core", "meshq.aio"),
    "meshq.scaling": (*SHARED_LAYER, "meshq.policies", "meshq.kube", "meshq.http.apis"),
    "meshq.control": (*SHARED_LAYER, "meshq.policies", "meshq.scaling", "meshq.http.apis"),
    "meshq.gateway": (
        *SHARED_LAYER,
        "meshq.policies",
        "meshq.kube.gateway_api",
        "meshq.kube.label_selector",
        "meshq.kube.pod",
        "meshq.kube.sidecar_config",
        "meshq.kube.watch",
    ),
    "meshq.kube": ("meshq.core", "meshq.policies", "meshq.settings"),
    "meshq.kube.serving_certificate": (*BASE_LAYER, "meshq.kube.client", "meshq.runtime.tls", "meshq.kube"),
    "meshq.kube.generated_secrets": (*BASE_LAYER, "meshq.kube.client", "meshq.kube"),
    "meshq.kube.controller": (
        *SHARED_LAYER,
        *("meshq.broker.rabbitmq", "meshq.registry.redis.administration", "meshq.policies", "meshq.kube"),
        "meshq.runtime.tls",
    ),
    "meshq_sidecar.membership": SHARED_LAYER,
    "meshq_sidecar.outbound": SHARED_LAYER,
    "meshq_sidecar.inbound": (*SHARED_LAYER, "meshq_sidecar.membership.health"),
    "meshq_sidecar.subscriptions": (*SHARED_LAYER, "meshq_sidecar.inbound"),
    "meshq_sidecar.local_app": (
        *SHARED_LAYER,
        "meshq.http",
        "meshq_sidecar.inbound",
        "meshq_sidecar.membership",
    ),
    "meshq_sidecar.drain": (*SHARED_LAYER, "meshq_sidecar.inbound"),
    "meshq_sidecar.api": (*SHARED_LAYER, "meshq_sidecar"),
    "meshq_sidecar.load_report": (
        *SHARED_LAYER,
        "meshq_sidecar.api.status",
        "meshq_sidecar.capture",
        "meshq_sidecar.inbound",
    ),
    "meshq_sidecar.capture": (*SHARED_LAYER, "meshq.http", "meshq_sidecar"),
}
"""What each package or module may import besides itself. The longest matching name applies."""

COMPOSITION_ROOTS = (
    "meshq.__main__",
    "meshq.cli",
    "meshq.control.app",
    "meshq.dev",
    "meshq.gateway.app",
    "meshq.gateway.listeners",
    "meshq.gateway.tls",
    "meshq.kube.controller.app",
    "meshq.kube.webhook",
    "meshq.scaling.api_service",
    "meshq.scaling.app",
    "meshq.testing",
    "meshq_sidecar.__main__",
    "meshq_sidecar.app",
    "meshq_sidecar.runner",
    "meshq_sidecar.standby",
)
"""Composition roots: they may import everything, and only other roots may import them."""


def is_within(module: str, *packages: str) -> bool:
    return any(module == package or module.startswith(package + ".") for package in packages)


def is_first_party(module: str) -> bool:
    return is_within(module, "meshq", "meshq_sidecar")


def is_root(module: str) -> bool:
    return is_within(module, *COMPOSITION_ROOTS)


def get_layer(module: str) -> str:
    """Return the layer that a module belongs to, or the module itself if no layer matches."""
    return max((part for part in ALLOWED_IMPORTS if is_within(module, part)), key=len, default=module)


def may_import(importer: str, imported: str) -> bool:
    """Return whether the layering allows this import between first-party modules."""
    if is_within(importer, "meshq.kube") and is_within(imported, "meshq.control", "meshq.gateway"):
        return False  # both depend on `meshq.kube`, so this applies to its composition roots too
    if imported == "meshq" or is_root(importer):  # `meshq` itself holds only the version
        return True
    part = get_layer(importer)
    return not is_root(imported) and is_within(imported, part, *ALLOWED_IMPORTS.get(part, SHARED_LAYER))


def format_violations(violations: list[Import], rule: str) -> str:
    return f"{rule}:\n" + "\n".join(f"  {found.location} imports {found.imported}" for found in violations)


# --- the rules --------------------------------------------------------------------------------------------------------------


def test_imports_follow_layer_order() -> None:
    violations = [
        i for i in find_all_imports() if is_first_party(i.imported) and not may_import(i.importer, i.imported)
    ]
    assert not violations, format_violations(violations, "imports must point down")


def test_core_imports_no_io_modules() -> None:
    core = [i for i in find_all_imports() if is_within(i.importer, "meshq.core") and not is_first_party(i.imported)]
    assert core, "there is no core: is the path right?"
    violations = [i for i in core if i.imported not in CORE_ALLOWED_IMPORTS]
    assert not violations, format_violations(
        violations, "core does no I/O, reads no clock, draws no random numbers; take it as an argument"
    )


def test_core_reads_no_clock() -> None:
    clocks = {"now", "utcnow", "today"}
    found = [
        f"  {FILES[module].relative_to(ROOT)}:{node.lineno} calls {node.func.attr}()"
        for module in FILES
        if is_within(module, "meshq.core")
        for node in ast.walk(ast.parse(FILES[module].read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in clocks
    ]
    assert not found, "core takes the time as an argument:\n" + "\n".join(found)


@pytest.mark.parametrize("library", LIBRARY_OWNERS)
def test_third_party_library_is_imported_only_by_its_designated_modules(library: str) -> None:
    owners = LIBRARY_OWNERS[library]
    users = [i for i in find_all_imports() if is_within(i.imported, library)]
    assert users, f"nothing imports {library}: is {owners[0]} gone?"
    violations = [i for i in users if not is_within(i.importer, *owners)]
    assert not violations, format_violations(violations, f"only {owners[0]} may use {library}")


def test_sidecar_imports_neither_pydantic_nor_a_web_framework() -> None:
    """Each would add 8 MB or more to every pod. Imports inside functions count too."""
    reached, pending = {"meshq"}, ["meshq_sidecar.__main__"]  # `meshq` loads the SDK only when one of its names is used
    while pending:
        module = pending.pop()
        if module not in reached:
            reached.add(module)
            pending += [found.imported for found in find_all_imports() if found.importer == module]
    assert "meshq.core.registry.route_policy_codec" in reached
    assert [
        module for module in reached if is_within(module, "pydantic", "pydantic_core", "fastapi", "starlette")
    ] == []


def test_layering_tables_name_existing_modules() -> None:
    named = {
        *ALLOWED_IMPORTS,
        *COMPOSITION_ROOTS,
        *SHARED_LAYER,
        *(owner for owners in LIBRARY_OWNERS.values() for owner in owners),
    }
    assert not [name for name in named if not any(is_within(module, name) for module in FILES)]


@pytest.mark.parametrize(
    ("importer", "imported", "allowed"),
    [
        ("meshq.core.traffic.routing", "meshq.core.names", True),
        ("meshq.core.traffic.routing", "meshq.interfaces", False),
        ("meshq.interfaces", "meshq.core.http", True),
        ("meshq.interfaces", "meshq.broker.rabbitmq.broker", False),
        ("meshq.messaging.calls.caller", "meshq.broker.rabbitmq.broker", False),
        ("meshq.messaging.outbound", "meshq.messaging.durable.send", True),
        ("meshq.settings", "meshq.settings.loader", True),
        ("meshq.settings", "meshq.messaging.calls.caller", False),
        ("meshq.broker.rabbitmq.broker", "meshq.broker.rabbitmq.frames", True),
        ("meshq.broker.rabbitmq.broker", "meshq.registry.redis.registry", False),
        ("meshq.broker.embedded.broker", "meshq.runtime.lock", True),
        ("meshq.broker.rabbitmq.broker", "meshq_sidecar.inbound.calls.receiver", False),
        ("meshq_sidecar.inbound.calls.receiver", "meshq_sidecar.inbound.lease", True),
        ("meshq_sidecar.inbound.calls.receiver", "meshq_sidecar.outbound.proxy", False),
        ("meshq_sidecar.inbound.calls.receiver", "meshq.broker.rabbitmq.broker", False),
        ("meshq_sidecar.inbound.calls.receiver", "meshq_sidecar.app", False),
        ("meshq_sidecar.app", "meshq.http.server", True),
        ("meshq.control.api", "meshq.gateway.proxy", False),
        ("meshq.gateway.proxy", "meshq.control.api", False),
        ("meshq.control.api", "meshq.messaging.calls.caller", True),
        ("meshq.cli.commands.call", "meshq.control.app", True),
    ],
)
def test_layering_rule_allows_only_downward_imports(importer: str, imported: str, allowed: bool) -> None:
    assert may_import(importer, imported) is allowed


def test_import_scanner_finds_imports_inside_functions() -> None:
    text = (
        "import os.path\ndef f():\n    from meshq.core import names, errors\n    from meshq.interfaces import Broker\n"
    )
    found = [i.imported for i in parse_imports("x", text, "x.py")]
    assert found == ["os.path", "meshq.core.names", "meshq.core.errors", "meshq.interfaces"]
