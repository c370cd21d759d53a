"""The size and the shape of the source: `make figures` prints them, and writes the sums into docs/architecture.md.

The files of a call are found by making it: two sidecars on the embedded broker in this process, an app behind one of them, and a look at
which of our functions run until the answer is there. A file counts if every one of several calls runs through it, so that what happens
to be due in the background (a probe, a renewal) does not.
"""

import ast
import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from types import FrameType

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.ports import Clock
from meshq.settings import load, with_instance
from meshq_sidecar.app import Sidecar
from scripts.docs.reference import table
from tests.repo.test_layering import FILES, ROOT, imports
from tests.support.fakes.doubles import until
from tests.support.http_tools import Peer
from tests.support.servers.processes import free_port

PAGE = ROOT / "docs" / "architecture.md"
BEGIN, END = "<!-- `make figures` writes from here -->", "<!-- to here -->"
LONG = 60
"""Lines of a function above which it is named."""
CALLS = 5
EMBEDDED = "meshq/adapters/embedded"
"""The broker, the registry and the store themselves, which are programs of their own elsewhere."""
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


# --- the source at rest -----------------------------------------------------------------------------------------------------


def folders() -> dict[str, tuple[int, int]]:
    """Folder -> its files and their lines."""
    files, lines = Counter[str](), Counter[str]()
    for file in FILES.values():
        parts = file.relative_to(ROOT).parts[:-1]
        folder = "/".join(parts[: 3 if parts[0] == "sidecar" else 2])
        files[folder] += 1
        lines[folder] += len(file.read_text().splitlines())
    return {folder: (files[folder], lines[folder]) for folder in sorted(files)}


def circles() -> list[list[str]]:
    """Modules that import each other, directly or not; imports inside functions and those for types count too."""
    imported = defaultdict(set)
    for each in imports():
        if each.imported in FILES and each.imported != each.importer:
            imported[each.importer].add(each.imported)
    reached = {module: _reached(module, imported) for module in FILES}
    found = {frozenset({module} | {m for m in reached[module] if module in reached[m]}) for module in FILES}
    return sorted(sorted(circle) for circle in found if len(circle) > 1)


def _reached(module: str, imported: Mapping[str, set[str]]) -> set[str]:
    found: set[str] = set()
    ahead = [module]
    while ahead:
        new = imported.get(ahead.pop(), set()) - found
        found |= new
        ahead += new
    return found


def long_functions() -> list[str]:
    found = []
    for file, node in _definitions():
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > LONG:
                found.append(f"{file}:{node.lineno} {node.name}, {length} lines")
    return found


def classes_defined_twice() -> dict[str, list[str]]:
    """Name -> the files that define a class of that name; names with an underscore are a file's own."""
    found = defaultdict(list)
    for file, node in _definitions():
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            found[node.name].append(file)
    return {name: places for name, places in sorted(found.items()) if len(places) > 1}


@cache
def _definitions() -> list[tuple[str, ast.AST]]:
    return [
        (file.relative_to(ROOT).as_posix(), node)
        for file in FILES.values()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]


# --- a call under way -------------------------------------------------------------------------------------------------------


class NotedStore(EmbeddedStore):
    """Says when a result is stored, which is the end of a durable call."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self.stored = asyncio.Event()

    async def completed(self, caller: str, ident: str, called: str, result: bytes, status: int) -> None:
        await super().completed(caller, ident, called, result, status)
        self.stored.set()


async def files_of_calls() -> tuple[set[str], set[str]]:
    """The files that one waited and one durable call run through."""
    clock = SystemClock()
    hub, registry, store = EmbeddedHub(None, clock), EmbeddedRegistry(clock), NotedStore(clock)
    app = await asyncio.start_server(_answer, "127.0.0.1", 0)
    app_port = app.sockets[0].getsockname()[1]
    ports = {"shop": free_port(), "orders": free_port()}
    sidecars = []
    for service, port in ports.items():
        settings = {
            "MESHQ_SERVICE": service,
            "MESHQ_SERVICE_VERSION": "1.0.0",
            "MESHQ_BROKER_URL": "embedded:",
            "MESHQ_REGISTRY_URL": "embedded:",
            "MESHQ_PORT": str(port),
            "MESHQ_ADMIN_PORT": "0",
            "MESHQ_DNS_PORT": "0",
            "MESHQ_APP_PORT": str(app_port) if service == "orders" else "",
        }
        sidecar = Sidecar(with_instance(load(settings)), hub.connect(service), registry, store, clock)
        await sidecar.start()
        sidecars.append(sidecar)
    await until(lambda: "orders" in sidecars[0].pictures.picture.services)

    async def waited() -> None:
        assert await _ask(ports["shop"]) == 200

    async def durable() -> None:
        store.stored.clear()
        assert await _ask(ports["shop"], b"Prefer: respond-async\r\n") == 202
        await store.stored.wait()

    found = await _files(waited), await _files(durable)
    for sidecar in sidecars:
        await sidecar.stop()
    app.close()
    await hub.close()
    await store.end()
    return found


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while True:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(ANSWER)
    except (asyncio.IncompleteReadError, ConnectionError):
        pass
    finally:
        writer.close()


async def _ask(port: int, more: bytes = b"") -> int:
    """The status of the answer. The caller is no code of ours, so that none of its files counts."""
    peer = Peer(*await asyncio.open_connection("127.0.0.1", port))
    peer.send(b"GET /v1/call/orders/ HTTP/1.1\r\nHost: localhost\r\n" + more + b"\r\n")
    answer = await peer.answer()
    await peer.close()
    return answer.status


async def _files(call: Callable[[], Awaitable[None]]) -> set[str]:
    await call()  # what happens the first time only does not count
    runs = []
    for _ in range(CALLS):
        seen: set[str] = set()

        def note(frame: FrameType, event: str, argument: object, seen: set[str] = seen) -> None:
            seen.add(frame.f_code.co_filename)

        sys.setprofile(note)
        try:
            await call()
        finally:
            sys.setprofile(None)
        runs.append(seen)
    ours = {str(file): file.relative_to(ROOT).as_posix() for file in FILES.values()}
    return {ours[file] for file in set.intersection(*runs) if file in ours}


# --- on paper ---------------------------------------------------------------------------------------------------------------


def main() -> None:
    """Everything on the terminal, the sums in the page."""
    waited, durable = (
        sorted(file for file in files if not file.startswith(EMBEDDED)) for files in asyncio.run(files_of_calls())
    )
    found = {
        "files that a waited call runs through": waited,
        "files that a durable call runs through": durable,
        "import circles": [" ".join(circle) for circle in circles()],
        f"functions over {LONG} lines": long_functions(),
        "class names defined twice": [f"{name}: {' '.join(at)}" for name, at in classes_defined_twice().items()],
    }
    for what, each in found.items():
        print(f"{what}: {len(each)}", *(f"  {line}" for line in each), "", sep="\n")
    sums = table(["figure", "now"], [[what, str(len(each))] for what, each in found.items()])
    sizes = folders()
    sizes["all"] = sum(files for files, _ in sizes.values()), sum(lines for _, lines in sizes.values())
    rows = [[folder, str(files), f"{lines:,}"] for folder, (files, lines) in sizes.items()]
    shown = f"{sums}\n\n{table(['folder', 'files', 'lines'], rows)}"
    print(shown)
    before, _, rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}\n\n{shown}\n\n{END}{rest.partition(END)[2]}")


if __name__ == "__main__":
    main()
