"""`make migration`: a shop on plain RabbitMQ moves to sidecars under load, and back.

Its programs use five client libraries. In each, a sender hands over numbered orders and asks for their prices; a
receiver takes the orders and answers. In one library after the other, an HTTP app with a sidecar replaces the receiver,
another one the sender, and then the old receiver comes back.

Run this on a quiet machine. Arguments: the libraries, by default all. Prints a table in Markdown. The exit code is 1 if
anything was lost or came out of order.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any

from ruamel.yaml import YAML

from tests.support.processes.pods import PATIENCE, ProcessMesh, Sidecar, ask, environment, mesh
from tests.support.servers.find import own_rabbitmq, own_redis
from tests.support.servers.processes import ServerProcess, free_port, listening, wait_for
from tests.support.servers.rabbitmq import Cluster

SHOP = Path(__file__).parent / "shop"
BUILT = SHOP.parents[2] / "build" / "migration"
PYTHON = sys.executable
RECEIVE, SEND = "receive", "send"
WORKER = "-m celery -A celery_shop worker --pool solo --queues celery.orders,celery.prices"
SPRING = ["java", "-jar", str(BUILT / "java/shop-1.jar"), "--spring.rabbitmq.addresses=${AMQP_URL}"]
PROGRAMS = {
    "pika": {role: [PYTHON, "pika_shop.py", role] for role in (RECEIVE, SEND)},
    "amqplib": {role: ["node", "amqplib_shop.cjs", role] for role in (RECEIVE, SEND)},
    "go": {role: [str(BUILT / "shop"), role] for role in (RECEIVE, SEND)},
    "spring": {role: [*SPRING, f"--spring.profiles.active={role}"] for role in (RECEIVE, SEND)},
    "celery": {RECEIVE: [PYTHON, *WORKER.split()], SEND: [PYTHON, "celery_shop.py"]},
}
PATHS = {"PYTHONPATH": str(BUILT / "celery"), "NODE_PATH": str(BUILT / "node_modules")}
AT_ONCE = 20
"""Orders that a sender gets at once. It works on one after the other."""
PAUSE = 0.2
"""Seconds that a sender then rests: the machine has other things to do while programs change."""
SECONDS = 5.0
"""For each rate, without pauses. The other senders rest meanwhile."""


class Line(Thread):
    """The orders of one library, from its sender to its receiver. `urls`: of the broker, for either."""

    def __init__(self, name: str, urls: Mapping[str, str], folder: Path) -> None:
        super().__init__(name=name, daemon=True)
        self.urls = urls
        self.pause = PAUSE
        self.rates: list[float] = []
        self.sent = self.unanswered = self.reconnected = 0
        self._printed = folder / f"{name}.log"
        self._errors = folder / f"{name}-sender.log"
        self._may_send, self._turn = Event(), Lock()
        self.receiver = self.program(PROGRAMS[name][RECEIVE], {**PATHS, "AMQP_URL": urls[RECEIVE]})
        self._sender: subprocess.Popen[str] | None = None

    def program(self, command: Sequence[str], env: Mapping[str, str]) -> ServerProcess:
        """One that receives. All of a line write into one file, so that their order is known."""
        found = ServerProcess(command, self._printed, {**os.environ, **env}, SHOP)
        found.start()
        return found

    def send_by(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        """From now on; the last sender ends."""
        with self.resting():
            self.end_sender()
            with self._errors.open("a") as errors:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
                self._sender = subprocess.Popen(command, **pipes, text=True, cwd=SHOP, env={**os.environ, **env})

    def end_sender(self) -> None:
        if self._sender is not None:
            self._sender.kill()
            self._sender.communicate()
            self._sender = None

    def run(self) -> None:
        while self._may_send.wait():
            with self._turn:
                if self._sender is None:
                    return
                orders = range(self.sent + 1, self.sent + 1 + AT_ONCE)
                self._sender.stdin.write("".join(f"{order}\n" for order in orders))
                self._sender.stdin.flush()
                for order in orders:
                    self.sent, self.unanswered = order, self.unanswered + 1
                    said = next(line for line in self._sender.stdout if " costs " in line)
                    self.unanswered -= said == f"{order} costs {3 * order}\n"
            time.sleep(self.pause)

    @contextmanager
    def resting(self) -> Iterator[None]:
        self._may_send.clear()
        if not self._turn.acquire(timeout=PATIENCE):
            raise TimeoutError(f"{self.name}: no price for order {self.sent}")
        try:
            yield
        finally:
            self._turn.release()
            self._may_send.set()

    def taken(self) -> list[int]:
        return [int(order) for order in re.findall(r"\border (\d+)$", self._printed.read_text(), re.MULTILINE)]

    def lost(self) -> int:
        return len({*range(1, self.sent + 1)} - {*self.taken()}) + self.unanswered

    def disordered(self) -> int:
        return sum(later < earlier for earlier, later in pairwise(dict.fromkeys(self.taken())))

    def row(self) -> list[object]:
        taken = self.taken()
        handled = len({*taken})
        counts = [self.sent, handled, self.lost(), len(taken) - handled, self.disordered(), self.reconnected]
        return [self.name, *counts, *(f"{rate:,.0f}" for rate in self.rates)]


COUNTS = ["sent", "handled", "lost", "twice", "out of order", "reconnected"]
RATES = ["old to old", "old to HTTP", "HTTP to HTTP", "HTTP to old"]
"""Orders a second, by what sends and what receives."""


class Shop:
    def __init__(self, cluster: Cluster, found: ProcessMesh, folder: Path, names: Sequence[str]) -> None:
        self._management, self._mesh = cluster.management, found
        self._vhost = cluster.new_vhost()
        urls = {"MESHQ_BROKER_URL": cluster.url(self._vhost), "MESHQ_MANAGEMENT_URL": cluster.management_url}
        self._env = environment(urls)
        self.lines = []
        for name in names:
            users = {role: f"{name}-{role}" for role in (RECEIVE, SEND)}  # so that it is known whose a connection is
            for user in users.values():
                cluster.add_user(user, name, self._vhost, (".*", ".*", ".*"))
            places = {role: cluster.url(self._vhost, user, name) for role, user in users.items()}
            self.lines.append(Line(name, places, folder))

    def open(self) -> None:
        wanted = {f"{line.name}.{kind}" for line in self.lines for kind in ("orders", "prices")}

        def consumed() -> set[str]:
            return {queue["name"] for queue in self._told(f"queues/{self._vhost}") if queue.get("consumers")}

        wait_for(lambda: wanted <= consumed(), PATIENCE, "the shop")
        for line in self.lines:
            line.send_by(PROGRAMS[line.name][SEND], {**PATHS, "AMQP_URL": line.urls[SEND]})
            line.start()

    def move(self, line: Line) -> None:
        """Its receiver, its sender, and its old receiver back."""
        self._measure(line)
        with self._moving(line, RECEIVE):
            app, sidecar = self._new_receiver(line)
        self._measure(line)
        with self._moving(line, SEND):
            self._new_sender(line)
        self._measure(line)
        with self._moving(line, RECEIVE):
            self._old_receiver(line, app, sidecar)
        self._measure(line)

    @contextmanager
    def _moving(self, line: Line, role: str) -> Iterator[None]:
        """Count the connections that all other programs lose meanwhile."""
        before = self._connections()
        yield
        lost = [user for _, user in before - self._connections() if user != f"{line.name}-{role}"]
        for other in self.lines:
            other.reconnected += sum(user.startswith(other.name) for user in lost)

    def _measure(self, line: Line) -> None:
        with ExitStack() as stack:
            for other in self.lines:
                if other is not line:
                    stack.enter_context(other.resting())
            line.pause = 0.0
            before, began = line.sent, time.monotonic()
            time.sleep(SECONDS)
            line.rates.append((line.sent - before) / (time.monotonic() - began))
            line.pause = PAUSE

    def _new_receiver(self, line: Line) -> tuple[ServerProcess, Sidecar]:
        """Both answer for a while. The orders have to keep their order, so the old receiver ends before the app gets them."""
        port = free_port()
        app = line.program([PYTHON, "http_shop.py", RECEIVE, str(port)], {})
        wait_for(lambda: listening(port), PATIENCE, "the app")
        prices = json.dumps([self._planned(line, "prices")])
        sidecar = self._mesh.sidecar(
            line.name, broker_url=line.urls[RECEIVE], app_port=str(port), subscribe=prices
        ).wait_ready()
        self._watch(line)
        line.receiver.stop()
        orders = {**self._planned(line, "orders"), "mode": "ordered"}
        self._subscription(sidecar, "PUT", json.dumps(orders).encode())
        return app, sidecar

    def _new_sender(self, line: Line) -> None:
        celery = line.name == "celery"
        publish = json.dumps([{"event": "orders", "to": {"queue": f"{line.name}.orders"}, "celery": celery}])
        call = json.dumps([{"service": "prices", "to": {"queue": f"{line.name}.prices"}, "celery": celery}])
        sidecar = self._mesh.sidecar(
            f"{line.name}-web", broker_url=line.urls[SEND], publish=publish, call=call
        ).wait_ready()
        line.send_by([PYTHON, "http_shop.py", SEND, str(sidecar.port), '{"args": [%s]}' if celery else "%s"], {})

    def _old_receiver(self, line: Line, app: ServerProcess, sidecar: Sidecar) -> None:
        self._subscription(sidecar, "DELETE")
        line.receiver.start()
        self._watch(line)
        sidecar.stop()
        app.stop()

    def _subscription(self, sidecar: Sidecar, method: str, body: bytes = b"") -> None:
        answer = ask(sidecar.port, "/v1/subscriptions/orders", method, {"Meshq-Api": "1"}, body)
        assert answer.status < 300, answer.body

    def _planned(self, line: Line, kind: str) -> dict[str, Any]:
        """The subscription that `meshq migrate plan` proposes."""
        command = [PYTHON, "-m", "meshq", "migrate", "plan", f"{line.name}.{kind}"]
        said = subprocess.run(command, env=self._env, stdout=subprocess.PIPE, text=True, check=True).stdout
        (found,) = YAML(typ="safe").load(said[said.index("# The settings") :])["subscribe"]
        return {**found, "celery": line.name == "celery"}

    def _watch(self, line: Line) -> None:
        """Until `meshq migrate watch` sees that old and new receiver both answer."""
        command = [PYTHON, "-m", "meshq", "migrate", "watch", f"{line.name}.prices", "-o", "json"]
        with subprocess.Popen(command, env=self._env, stdout=subprocess.PIPE) as watching:
            try:
                shares = iter(watching.stdout)
                wait_for(lambda: all(each["rate"] for each in json.loads(next(shares))), PATIENCE, "answers of both")
            finally:
                watching.terminate()

    def _told(self, what: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self._management.request("GET", what)
        return found

    def _connections(self) -> set[tuple[str, str]]:
        """The name and the user of each."""
        return {(each["name"], each["user"]) for each in self._told(f"vhosts/{self._vhost}/connections")}

    def close(self) -> None:
        """No more orders; returns when all are handled, or too much time has passed."""
        for line in self.lines:
            with line.resting():
                line.end_sender()
        with suppress(TimeoutError):
            wait_for(lambda: not any(line.lost() for line in self.lines), PATIENCE, "all orders")


def main(names: Sequence[str]) -> int:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster, redis = stack.enter_context(own_rabbitmq(1)), stack.enter_context(own_redis())
        found = stack.enter_context(mesh(cluster.url("/"), redis.new_database(), folder / "mesh"))
        shop = Shop(cluster, found, folder, names or list(PROGRAMS))
        stack.callback(lambda: [line.end_sender() for line in shop.lines])
        try:
            shop.open()
            for line in shop.lines:
                shop.move(line)
            shop.close()
        except BaseException:
            print("\n".join(f"--- {line.name}\n{line.receiver.tail()}" for line in shop.lines), file=sys.stderr)
            raise
        headings = ["", *COUNTS, *RATES]
        for row in (headings, ["---", *["---:"] * (len(headings) - 1)], *(line.row() for line in shop.lines)):
            print(f"| {' | '.join(map(str, row))} |")
        return int(any(line.lost() or line.disordered() for line in shop.lines))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
