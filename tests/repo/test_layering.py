"""Imports point down, and each outside library has one owner.

The tables say which folder may import what. A new one that fits no row is a program: it may use what all share, and gets its adapters
handed in.
"""

import ast

import pytest

from scripts.imports import FILES, ROOT, Import, imports, imports_of

CORE_MAY = {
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
"""All that core may import besides itself. Nothing here reads a clock, draws a random number, waits or does I/O."""

OWNERS = {
    "pika": ("meshq.adapters.amqp",),
    "redis": ("meshq.adapters.redis",),
    "sqlite3": ("meshq.adapters.embedded", "meshq.adapters.spool", "meshq.adapters.sqlite"),
    "httptools": ("meshq.adapters.http",),
    "prometheus_client": ("meshq.adapters.metrics",),
    "dns": ("meshq.dns",),
    "grpc": ("meshq.adapters.keda_grpc",),
    "google.protobuf": ("meshq.adapters.keda_proto",),
    "httpx2": ("meshq.adapters.kubernetes",),
    "h2": ("meshq.adapters.http.http2", "meshq.adapters.http.http2_session"),
    "hpack": ("meshq.adapters.http.http2_session",),
    "hyperframe": ("meshq.adapters.http.http2_session",),
    "h11": ("meshq.adapters.http.asgi",),
    "fastapi": ("meshq.web", "meshq.control", "meshq.scaling", "meshq.kube.webhook", "meshq.sdk", "meshq.testing"),
    **dict.fromkeys(
        ("fastapi", "starlette"),
        (
            *("meshq.sdk", "meshq.testing", "meshq.web", "meshq.adapters.http.asgi", "meshq.control"),
            *("meshq.scaling.http", "meshq.scaling.external_metrics", "meshq.kube.webhook"),
        ),
    ),
    "a2wsgi": ("meshq.testing",),
    "uvicorn": ("meshq.adapters.http.asgi",),
    "opentelemetry": ("meshq.adapters.tracing",),
    "yaml": ("meshq.kube.manifest",),
    "cryptography": ("meshq.kube.certificates",),
    "jwt": ("meshq.gateway.jwt_auth",),
    "textual": ("meshq.cli.top",),
}
"""The folder or file that owns an outside library."""

LOW = ("meshq.core", "meshq.interfaces", "meshq.tasks")
SHARED = (
    *LOW,
    "meshq.dns",
    "meshq.extras",
    "meshq.link",
    "meshq.logs",
    "meshq.messaging",
    "meshq.registry_restore",
    "meshq.settings",
)
"""What every program builds on."""
MAY = {
    "meshq.core": (),
    "meshq.tasks": (),
    "meshq.extras": (),
    "meshq.logs": (),
    "meshq.interfaces": ("meshq.core",),
    "meshq.settings": ("meshq.core",),
    "meshq.formats": ("meshq.core", "meshq.settings"),
    "meshq.registry_restore": LOW,
    "meshq.dns": LOW,
    "meshq.link": LOW,
    "meshq.messaging": LOW,
    "meshq.adapters.amqp": LOW,
    "meshq.adapters.factory": (*LOW, "meshq.adapters"),
    "meshq.adapters.embedded": (*LOW, "meshq.adapters.lock", "meshq.adapters.sqlite"),
    "meshq.adapters.keda_grpc": (*LOW, "meshq.adapters.keda_proto", "meshq.adapters.tls"),
    "meshq.adapters.spool": (*LOW, "meshq.adapters.lock", "meshq.adapters.sqlite"),
    "meshq.adapters.sqlite": (*LOW, "meshq.adapters.lock"),
    "meshq.adapters": LOW,
    "meshq.sdk": ("meshq.core", "meshq.extras", "meshq.link"),
    "meshq.web": ("meshq.core",),
    "meshq.scaling": (*SHARED, "meshq.formats", "meshq.web"),
    "meshq.control": (*SHARED, "meshq.formats", "meshq.scaling", "meshq.web"),
    "meshq.gateway": (*SHARED, "meshq.formats"),
    "meshq.kube": ("meshq.core", "meshq.formats", "meshq.settings"),
    "meshq_sidecar.membership": SHARED,
    "meshq_sidecar.outbound": SHARED,
    "meshq_sidecar.inbound": (*SHARED, "meshq_sidecar.membership.health"),
    "meshq_sidecar.subscriptions": (*SHARED, "meshq_sidecar.inbound"),
    "meshq_sidecar.drain": (*SHARED, "meshq_sidecar.inbound"),
    "meshq_sidecar.api": (*SHARED, "meshq_sidecar"),
}
"""What a folder or a file may import besides itself. The longest name that fits counts."""

ROOTS = (
    "meshq.__main__",
    "meshq.cli",
    "meshq.control.app",
    "meshq.dev",
    "meshq.gateway.app",
    "meshq.kube.webhook",
    "meshq.scaling.app",
    "meshq.testing",
    "meshq_sidecar.__main__",
    "meshq_sidecar.app",
    "meshq_sidecar.runner",
)
"""They put programs together, so they may import everything, and nothing but another of them imports them."""


def within(module: str, *packages: str) -> bool:
    return any(module == package or module.startswith(package + ".") for package in packages)


def ours(module: str) -> bool:
    return within(module, "meshq", "meshq_sidecar")


def is_root(module: str) -> bool:
    return within(module, *ROOTS)


def part_of(module: str) -> str:
    """The row of MAY that a module belongs to; itself where there is none."""
    return max((part for part in MAY if within(module, part)), key=len, default=module)


def may_import(importer: str, imported: str) -> bool:
    """The arrows between our own modules."""
    if imported == "meshq" or is_root(importer):  # `meshq` itself holds only the version
        return True
    part = part_of(importer)
    return not is_root(imported) and within(imported, part, *MAY.get(part, SHARED))


def report(broken: list[Import], rule: str) -> str:
    return f"{rule}:\n" + "\n".join(f"  {found.place} imports {found.imported}" for found in broken)


# --- the rules --------------------------------------------------------------------------------------------------------------


def test_imports_point_down() -> None:
    broken = [i for i in imports() if ours(i.imported) and not may_import(i.importer, i.imported)]
    assert not broken, report(broken, "imports must point down")


def test_core_only_decides() -> None:
    core = [i for i in imports() if within(i.importer, "meshq.core") and not ours(i.imported)]
    assert core, "there is no core: is the path right?"
    broken = [i for i in core if i.imported not in CORE_MAY]
    assert not broken, report(
        broken, "core does no I/O, reads no clock, draws no random numbers; take it as an argument"
    )


def test_core_reads_no_clock() -> None:
    clocks = {"now", "utcnow", "today"}
    found = [
        f"  {FILES[module].relative_to(ROOT)}:{node.lineno} calls {node.func.attr}()"
        for module in FILES
        if within(module, "meshq.core")
        for node in ast.walk(ast.parse(FILES[module].read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in clocks
    ]
    assert not found, "core takes the time as an argument:\n" + "\n".join(found)


@pytest.mark.parametrize("library", OWNERS)
def test_a_library_has_one_owner(library: str) -> None:
    owners = OWNERS[library]
    users = [i for i in imports() if within(i.imported, library)]
    assert users, f"nothing imports {library}: is {owners[0]} gone?"
    broken = [i for i in users if not within(i.importer, *owners)]
    assert not broken, report(broken, f"only {owners[0]} may use {library}")


def test_sidecar_imports_neither_pydantic_nor_a_web_framework() -> None:
    """Each would add 8 MB or more to every pod. Imports inside functions count too."""
    reached, pending = {"meshq"}, ["meshq_sidecar.__main__"]  # `meshq` loads the SDK only when one of its names is used
    while pending:
        module = pending.pop()
        if module not in reached:
            reached.add(module)
            pending += [found.imported for found in imports() if found.importer == module]
    assert "meshq.core.registry.route_policy_codec" in reached
    assert [module for module in reached if within(module, "pydantic", "pydantic_core", "fastapi", "starlette")] == []


def test_the_tables_name_what_there_is() -> None:
    named = {*MAY, *ROOTS, *SHARED, *(owner for owners in OWNERS.values() for owner in owners)}
    assert not [name for name in named if not any(within(module, name) for module in FILES)]


@pytest.mark.parametrize(
    ("importer", "imported", "allowed"),
    [
        ("meshq.core.traffic.routing", "meshq.core.names", True),
        ("meshq.core.traffic.routing", "meshq.interfaces", False),
        ("meshq.interfaces", "meshq.core.http", True),
        ("meshq.interfaces", "meshq.adapters.amqp.broker", False),
        ("meshq.messaging.request_reply", "meshq.adapters.amqp.broker", False),
        ("meshq.messaging.caller", "meshq.messaging.durable_publisher", True),
        ("meshq.settings", "meshq.settings.loader", True),
        ("meshq.settings", "meshq.messaging.request_reply", False),
        ("meshq.adapters.amqp.broker", "meshq.adapters.amqp.frames", True),
        ("meshq.adapters.amqp.broker", "meshq.adapters.redis.registry", False),
        ("meshq.adapters.embedded.broker", "meshq.adapters.lock", True),
        ("meshq.adapters.amqp.broker", "meshq_sidecar.inbound.request_reply", False),
        ("meshq_sidecar.inbound.request_reply", "meshq_sidecar.inbound.job", True),
        ("meshq_sidecar.inbound.request_reply", "meshq_sidecar.outbound.proxy", False),
        ("meshq_sidecar.inbound.request_reply", "meshq.adapters.amqp.broker", False),
        ("meshq_sidecar.inbound.request_reply", "meshq_sidecar.app", False),
        ("meshq_sidecar.app", "meshq.adapters.http.server", True),
        ("meshq.control.api", "meshq.gateway.proxy", False),
        ("meshq.gateway.proxy", "meshq.control.api", False),
        ("meshq.control.api", "meshq.messaging.request_reply", True),
        ("meshq.cli.commands.call", "meshq.control.app", True),
    ],
)
def test_the_arrows(importer: str, imported: str, allowed: bool) -> None:
    assert may_import(importer, imported) is allowed


def test_imports_are_found_wherever_they_are_written() -> None:
    text = (
        "import os.path\ndef f():\n    from meshq.core import names, errors\n    from meshq.interfaces import Broker\n"
    )
    found = [i.imported for i in imports_of("x", text, "x.py")]
    assert found == ["os.path", "meshq.core.names", "meshq.core.errors", "meshq.interfaces"]
