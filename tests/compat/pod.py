"""Every client with every server, directly and through the mesh, in namespaces of their own: the sidecar is the pod's resolver, and has
port 80 of loopback. `measured` starts this as a process there."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.compat.exchanges import EXCHANGES, JSON, ORDER, Answer, Exchange, ask, differences
from tests.compat.meshes import Floor, on_embedded, on_rabbitmq
from tests.compat.programs import BUILT, CLIENTS, SERVERS
from tests.e2e.sidecar import namespaces
from tests.support.processes.dev_mesh import environment
from tests.support.servers.processes import ServerProcess, listening, wait_for

BROKERS = {"embedded": on_embedded, "rabbitmq": on_rabbitmq}
PATIENCE = 60.0
WARM_UP = 5
SMALL = [Exchange("GET", "/echo"), Exchange("POST", "/echo", (JSON,), ORDER)]
"""What is timed."""


@dataclass
class Cell:
    """What came of one client with one server."""

    client: str
    server: str
    differences: list[str] = field(default_factory=list)
    added: float = 0.0
    """Milliseconds by the mesh to a small call, in the median: the most of GET and POST by either way."""
    floor: float = 0.0
    """How many the broker alone takes."""


class Served(NamedTuple):
    """One server, and the ways to it."""

    name: str
    service: str
    port: int
    intercepted: int

    @property
    def urls(self) -> tuple[str, str, str]:
        """Directly, by the port way, by the name way."""
        return f"http://localhost:{self.port}", f"http://localhost:{self.intercepted}", f"http://{self.service}.mesh"


def measured(clients: Sequence[str], servers: Sequence[str], rounds: int = 0, broker: str = "embedded") -> list[Cell]:
    """`rounds`: how often the time of small calls is taken. `broker`: one of BROKERS."""
    arguments = json.dumps({"clients": clients, "servers": servers, "rounds": rounds, "broker": broker})
    done = namespaces.in_namespaces(sys.executable, "-m", __name__, arguments, timeout=3600)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return [Cell(**cell) for cell in json.loads(done.stdout)]


def main(clients: Sequence[str], servers: Sequence[str], rounds: int, broker: str) -> list[Cell]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        namespaces.enter(folder, "nameserver 127.0.0.1\n")
        env = environment(NODE_PATH=str(BUILT / "node_modules"), PYTHON=sys.executable)
        served = [Served(name, f"app-{number}", 8100 + number, 8200 + number) for number, name in enumerate(servers)]
        with _running(served, folder, env), BROKERS[broker](list(_sidecars(served)), folder, env) as floor:
            for each in served:
                _wait(each, folder)
            return [cell for client in clients for cell in _cells(client, served, env, rounds, floor)]


# --- the servers and their sidecars -----------------------------------------------------------------------------------------


@contextmanager
def _running(servers: Sequence[Served], folder: Path, env: Mapping[str, str]) -> Iterator[None]:
    with ExitStack() as stack:
        for served in servers:
            process = _app(served, folder / served.service, env)
            process.start()
            stack.callback(process.stop)
        yield


def _app(served: Served, folder: Path, env: Mapping[str, str]) -> ServerProcess:
    folder.mkdir()
    command = [part.format(port=served.port) for part in SERVERS[served.name].command]
    return ServerProcess(command, folder / "log", env, folder)


def _sidecars(servers: Sequence[Served]) -> Iterator[dict[str, str]]:
    for number, served in enumerate(servers, 1):
        yield {
            "MESHQ_SERVICE": served.service,
            "MESHQ_APP_PORT": str(served.port),
            "MESHQ_PORT": str(3600 + 10 * number),
            "MESHQ_ADMIN_PORT": str(3601 + 10 * number),
            "MESHQ_DNS_PORT": str(3602 + 10 * number),
        }
    yield {
        "MESHQ_SERVICE": "caller",
        "MESHQ_DNS_PORT": "53",
        "MESHQ_HOST_PORTS": "80",
        "MESHQ_INTERCEPT": ",".join(f"{served.intercepted}={served.service}" for served in servers),
    }


def _wait(served: Served, folder: Path) -> None:
    call = ["curl", "--silent", "--fail", f"{served.urls[2]}/etag"]
    try:
        wait_for(lambda: listening(served.port), PATIENCE, served.name)
        wait_for(
            lambda: subprocess.run(call, capture_output=True, check=False).returncode == 0,
            PATIENCE,
            f"a call to {served.name} through the mesh",
        )
    except TimeoutError as error:
        logs = "\n".join(log.read_text()[-2000:] for log in (folder / served.service / "log", folder / "mesh.log"))
        raise TimeoutError(f"{error}; the ends of the logs:\n{logs}") from None


# --- one client -------------------------------------------------------------------------------------------------------------


def _cells(client: str, servers: Sequence[Served], env: Mapping[str, str], rounds: int, floor: Floor) -> Iterator[Cell]:
    """Ways take turns, so that what happens on the machine happens to all of them."""
    before = floor() if rounds else 0.0
    exchanges = EXCHANGES + SMALL * (WARM_UP + rounds if rounds else 0)
    asked = [(exchange, url) for served in servers for exchange in exchanges for url in served.urls]
    answers = iter(ask(CLIENTS[client].command, asked, env))
    alone = (before + floor()) / 2 if rounds else 0.0
    for served in servers:
        turns = [[next(answers) for _ in served.urls] for _ in exchanges]
        timed = turns[len(EXCHANGES) + WARM_UP * len(SMALL) :]
        yield Cell(client, served.name, _different(served, turns), _added(timed) if rounds else 0.0, alone)


def _different(served: Served, turns: Sequence[Sequence[Answer]]) -> list[str]:
    direct, *meshed = served.urls
    return [
        difference
        for exchange, (expected, *answers) in zip(EXCHANGES, turns, strict=False)
        for answer, url in zip(answers, meshed, strict=True)
        for difference in differences(exchange, expected, answer, (direct, url))
    ]


def _added(turns: Sequence[Sequence[Answer]]) -> float:
    return max(
        median(turn[way].milliseconds - turn[0].milliseconds for turn in turns[kind :: len(SMALL)])
        for kind in range(len(SMALL))
        for way in (1, 2)
    )


if __name__ == "__main__":
    print(json.dumps([asdict(cell) for cell in main(**json.loads(sys.argv[1]))]))
