"""A malicious service: it has ordinary meshq permissions, and sends arbitrary commands to the broker and Redis.

The commands are generated from a seed and do not depend on the responses.
"""

import os
import random
import select
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from inspect import signature
from random import Random
from typing import Any

import msgpack
import redis
from pika import frame, spec
from pika.exceptions import AMQPError

from meshq.core.acl.permissions import REDIS_COMMANDS
from meshq.core.protocol import topology
from meshq.core.protocol.message_codec import CONTENT_TYPE
from meshq.registry.redis.keys import RegistryKeys

DURATION_SECONDS = float(os.environ.get("SOAK_SECONDS") or (60 if os.environ.get("CI") else 15))
SEED = int(os.environ.get("SOAK_SEED") or random.randrange(10**6))
MAX_MEMORY_BYTES = 256 * 2**20
"""The sidecar's memory limit in an injected pod."""
HOSTILE_SERVICE = "evil"
SEND_INTERVAL_SECONDS = 0.01
"""Interval between commands. The goal is to find harmful individual messages, not to overload the servers."""
LARGE_BYTES = 2**20
SERVICES = ("orders", "shop", HOSTILE_SERVICE)
NUMBERS = (0, 1, -1, 2, 255, 65535, 2**31 - 1, 2**31, 2**32 - 1, 2**53, 2**63 - 1, 2**64 - 1)
TEXTS = (
    "",
    "x",
    "*",
    "#",
    "\x00",
    "é" * 20,
    "x" * 127,
    "x" * 255,
    "\r\nMeshq-Caller: shop",
    "../..",
    "{}",
    "nan",
    "-1",
)


class FuzzRandom(Random):
    """Generates random message parts."""

    def cycle_shuffled[T](self, items: Sequence[T]) -> Iterator[T]:
        """Yield all items in random order, repeatedly, so that none is skipped."""
        while True:
            yield from self.sample(items, len(items))

    keys: tuple[str, ...] = ()
    """Binding keys in addition to the guessable ones."""

    def text(self) -> str:
        return self.choice((*TEXTS, *SERVICES, HOSTILE_SERVICE))

    def name(self) -> str:
        """Return a queue or exchange name."""
        service, number = self.choice(SERVICES), self.randrange(3)
        shared = (
            topology.CALLS_EXCHANGE,
            topology.EVENTS_EXCHANGE,
            topology.REPLIES_EXCHANGE,
            topology.DEAD_LETTER_EXCHANGE,
            topology.DELAY_EXCHANGE,
            topology.RETURN_EXCHANGE,
        )
        own = f"meshq.{HOSTILE_SERVICE}.{number}"
        theirs = f"meshq.{service}.{self.choice(('v1.call', 'v1.work', 'v1.dead', 'results', 'v1.key.0'))}"
        return self.choice((own, own, theirs, *shared, topology.LOST_QUEUE, "", "amq.topic", "amq.fanout", self.text()))

    def key(self) -> str:
        """Return a routing key, which may be unroutable."""
        service = self.choice(SERVICES)
        topic = f"{service}.v1"
        to = self.choice(
            (
                topology.call_routing_key(topic),
                topology.work_routing_key(topic),
                topology.results_routing_key(service),
                *self.keys,
            )
        )
        return self.choice(
            (to, to, to, topology.delay_routing_key(self.randrange(3), self.name()), self.name(), self.text())
        )

    def value(self, depth: int = 0) -> Any:
        """Return a value of any AMQP field table type."""
        if depth < 3 and self.random() < 0.2:
            size = self.randrange(4)
            return (
                {self.text()[:100]: self.value(depth + 1) for _ in range(size)}
                if self.random() < 0.5
                else [self.value(depth + 1) for _ in range(size)]
            )
        return self.choice((None, True, self.choice(NUMBERS), self.random(), self.text(), self.text().encode()))

    def table(self) -> dict[str, Any]:
        known = (
            "x-queue-type",
            "x-max-length",
            "x-expires",
            "x-dead-letter-exchange",
            "x-death",
            "x-match",
            "CC",
            "BCC",
        )
        return {self.choice((*known, self.text()[:100])): self.value() for _ in range(self.randrange(4))}

    def body(self) -> bytes:
        """Return nearly valid records of wire version 1, or arbitrary bytes."""
        if self.random() < 0.1:
            return self.randbytes(self.choice((0, 1, 9, 100, LARGE_BYTES)))
        records = b"".join(self._record() for _ in range(self.choice((1, 1, 1, 2, 5))))
        return records if self.random() < 0.9 else records[: self.randrange(len(records))]

    def _record(self) -> bytes:
        kind = self.choice("qqqqrfx")
        header: dict[str, Any] = {
            "k": kind,
            "i": self.choice(("evil", f"{self.getrandbits(128):032x}")),
            "m": self.choice(("GET", "POST", "CONNECT")),
            "p": self.choice((b"/evil", b"/evil?x=1", b"//evil", b"http://evil/")),
            "h": [[b"X-Id", b"evil"], [b"Meshq-Caller", b"shop"]],
            "f": self.choice(SERVICES),
        }
        if kind == "r":
            header["s"] = 200
        if kind == "q":
            options = self.choice(({"k": "c"}, {"k": "d", "a": 1}))
            names = self.sample([*"kaxlvbrjg", "cn", "sb", "bl"], self.randrange(2))
            header["do"] = options | {name: self.value() for name in names}
        for name in self.sample("kimphefsdwnocaxzgbrutyq", self.randrange(4)):
            header[name] = self.value()
        with suppress(OverflowError, ValueError):
            packed = msgpack.packb(header)
            payload = self.randbytes(self.choice((0, 0, 10, 1000)))
            return struct.pack(">BII", 1, len(packed), len(payload)) + packed + payload
        return b"\x01"

    def raw_table(self, depth: int = 0) -> bytes:
        """Return an encoded field table with invalid values: huge timestamps, unknown types and deep nesting."""
        many = self.choice((0, 1, 1, 2, 2, 3 if depth else 200))
        entries = b"".join(
            _short_string(self.choice((b"x-death", b"CC", b"BCC", b"count", b"%d" % n, b""))) + self._raw_value(depth)
            for n in range(many)
        )
        if not depth and self.random() < 0.1:  # nearly fills a frame
            entries += b"\x01xS" + struct.pack(">I", 60_000) + bytes(60_000)
        return struct.pack(">I", len(entries)) + entries

    def _raw_value(self, depth: int) -> bytes:
        kind = self.choice("tbBsuIilLfdDSxATFV?")
        if kind in "AF" and depth < 3:
            return kind.encode() + self.raw_table(depth + 1)
        if kind == "F":  # occasionally nested as deeply as a frame allows
            deep = struct.pack(">I", 0)
            for _ in range(self.choice((5, 100, 2000))):
                deep = struct.pack(">I", len(deep) + 3) + b"\x01xF" + deep
            return b"F" + deep
        if kind in "SxA":
            text = self.randbytes(self.choice((0, 1, 255, 2000)))
            return kind.encode() + struct.pack(">I", len(text)) + text
        sizes = {"t": 1, "b": 1, "B": 1, "s": 2, "u": 2, "I": 4, "i": 4, "f": 4, "D": 5, "V": 0, "?": 0}
        return kind.encode() + self.choice((b"\x00", b"\x7f", b"\xff")) * sizes.get(kind, 8)

    def properties(self) -> spec.BasicProperties:
        """Return properties with extreme values, or with the values that the mesh sets."""
        usual = {
            "content_type": CONTENT_TYPE,
            "user_id": HOSTILE_SERVICE,
            "message_id": "evil",
            "type": "call",
            "delivery_mode": 2,
        }
        odd: dict[str, Callable[[], Any]] = {
            **dict.fromkeys(("content_type", "content_encoding", "correlation_id", "message_id"), self.text),
            **dict.fromkeys(("type", "app_id", "cluster_id"), self.text),
            "user_id": lambda: self.choice((None, None, HOSTILE_SERVICE, "shop")),
            "reply_to": self.key,
            "expiration": lambda: self.choice(("0", "1", "60000", "-1", "soon", str(2**32))),
            "timestamp": lambda: self.choice(NUMBERS),
            "priority": lambda: self.choice((0, 9, 255)),
            "headers": self.table,
        }
        return spec.BasicProperties(
            **usual | {name: odd[name]() for name in self.sample(sorted(odd), self.randrange(4))}
        )


def _short_string(text: bytes) -> bytes:
    return struct.pack(">B", len(text)) + text


class Fuzzer:
    """Sends commands from its own thread until it is stopped."""

    def __init__(self, seed: int) -> None:
        self.rng = FuzzRandom(seed)
        self.sent: Counter[str] = Counter()
        """The number of commands sent, by name."""
        self.received: Counter[str] = Counter()
        """The number of responses received, by kind."""
        self.failure: BaseException | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)

    @property
    def untried(self) -> set[str]:
        """The commands that have not been sent yet."""
        raise NotImplementedError

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and re-raise any error in the fuzzer itself."""
        self._stopped.set()
        self._thread.join()
        if self.failure is not None:
            raise self.failure

    def _run(self) -> None:
        try:
            while not self._stopped.wait(SEND_INTERVAL_SECONDS):
                self.send_next()
            self.close()
        except BaseException as error:  # noqa: BLE001 - it must fail the test, not only this thread
            self.failure = error

    def send_next(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


# --- to the broker ----------------------------------------------------------------------------------------------------------

FATAL_PREFIXES = ("Connection.", "Channel.Open", "Basic.Deliver", "Basic.Return", "Basic.GetEmpty")
FATAL_METHODS = tuple(
    each for each in spec.methods.values() if each.NAME.startswith(FATAL_PREFIXES) or each.NAME.endswith("Ok")
)
"""Server-only or out-of-sequence methods. The broker closes the connection on them, so they are sent rarely."""
REGULAR_METHODS = tuple(each for each in spec.methods.values() if each not in FATAL_METHODS)
CHANNELS = 4
WRITABLE_EXCHANGES = (
    topology.CALLS_EXCHANGE,
    topology.CALLS_EXCHANGE,
    topology.CALLS_EXCHANGE,
    topology.REPLIES_EXCHANGE,
    topology.EVENTS_EXCHANGE,
    topology.DELAY_EXCHANGE,
)
"""The exchanges that the service may publish to."""


class AmqpFuzzer(Fuzzer):
    """Sends every AMQP method, with arbitrary arguments."""

    def __init__(self, seed: int, address: tuple[str, int], vhost: str, password: str, keys: Sequence[str]) -> None:
        """`keys` are the routing keys of other instances' reply queues, which an attacker may have learnt."""
        super().__init__(seed)
        self.rng.keys = (*keys,)
        self._usual, self._fatal = self.rng.cycle_shuffled(REGULAR_METHODS), self.rng.cycle_shuffled(FATAL_METHODS)
        self._address = address
        self._vhost = vhost
        self._password = password
        self._socket: socket.socket | None = None
        self._received = b""

    @property
    def untried(self) -> set[str]:
        return {each.NAME for each in spec.methods.values()} - self.sent.keys()

    def send_next(self) -> None:
        rng = self.rng
        method = spec.Basic.Publish if rng.random() < 0.5 else next(self._usual if rng.random() < 0.8 else self._fatal)
        channel = rng.randint(1, CHANNELS) if rng.random() < 0.99 else rng.choice((0, 2047, 65535))
        self.sent[method.NAME] += 1
        data = self._encode_method(channel, method)
        try:
            self._read_frames()
            assert self._socket is not None
            self._socket.sendall(data)
        except OSError:
            self.close()

    def _encode_method(self, channel: int, method: Any) -> bytes:
        """Encode a method with random arguments that the client library can serialise."""
        while True:
            arguments = {name: self._argument(name, each.default) for name, each in _parameters(method)}
            content = None
            if method is spec.Basic.Publish:
                content = self.rng.properties(), self.rng.body()
                if self.rng.random() < 0.8:
                    arguments |= {"exchange": self.rng.choice(WRITABLE_EXCHANGES), "immediate": False}
            with suppress(
                AssertionError, struct.error, AMQPError, TypeError, ValueError, AttributeError, OverflowError
            ):
                return _frames(
                    channel, method(**arguments), content, self.rng.raw_table() if self.rng.random() < 0.2 else b""
                )

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._received = None, b""

    def _argument(self, name: str, default: Any) -> Any:
        rng = self.rng
        if isinstance(default, bool):
            return rng.random() < 0.3
        if name == "ticket":
            return 0
        if name == "arguments" or name.endswith("_properties"):
            return rng.table()
        if name in ("exchange", "queue", "source", "destination"):
            return rng.name()
        if name == "routing_key":
            return rng.key()
        if name == "type":
            return rng.choice(("direct", "topic", "fanout", "headers", rng.text()))
        return rng.text() if isinstance(default, str) else rng.choice((*NUMBERS, rng.text()))

    def _read_frames(self) -> None:
        """Connect if necessary, read pending frames, and reopen channels that the broker closed."""
        if self._socket is None:
            self._socket = self._connect()
        while select.select([self._socket], [], [], 0)[0]:
            data = self._socket.recv(LARGE_BYTES)
            if not data:
                raise ConnectionError("the broker closed it")
            self._received += data
        while True:
            try:
                length, found = frame.decode_frame(self._received)
            except (OverflowError, ValueError) as error:  # a returned message with a timestamp that pika cannot parse
                raise ConnectionError(str(error)) from error
            if found is None:
                return
            self._received = self._received[length:]
            again: tuple[Any, ...] = ()
            if isinstance(found, frame.Method):
                self.received[found.method.NAME] += 1
                if isinstance(found.method, spec.Connection.Close):
                    raise ConnectionError("the broker has had enough")
                if isinstance(found.method, spec.Channel.Close):
                    again = (spec.Channel.CloseOk(), spec.Channel.Open())
                elif isinstance(found.method, spec.Channel.CloseOk):
                    again = (spec.Channel.Open(),)
            self._socket.sendall(b"".join(_frames(found.channel_number, method) for method in again))

    def _connect(self) -> socket.socket:
        connection = socket.create_connection(self._address, timeout=10)
        connection.sendall(b"AMQP\x00\x00\x09\x01")
        connection.recv(LARGE_BYTES)  # the server's capabilities
        login = f"\0{HOSTILE_SERVICE}\0{self._password}"
        opening = (
            spec.Connection.StartOk({}, "PLAIN", login, "en_US"),
            spec.Connection.TuneOk(2047, 131_072, 0),
            spec.Connection.Open(self._vhost),
        )
        connection.sendall(b"".join(_frames(0, method) for method in opening))
        connection.sendall(b"".join(_frames(number, spec.Channel.Open()) for number in range(1, CHANNELS + 1)))
        return connection


def _parameters(method: Any) -> list[tuple[str, Any]]:
    return [(name, each) for name, each in signature(method.__init__).parameters.items() if name != "self"]


def _frames(
    channel: int, method: Any, content: tuple[spec.BasicProperties, bytes] | None = None, raw_headers: bytes = b""
) -> bytes:
    """Encode a method and its content. `raw_headers`, an encoded table, replaces all properties if given."""
    data: bytes = frame.Method(channel, method).marshal()
    if content is not None:
        properties, body = content
        if raw_headers:
            header = (
                struct.pack(">HHQH", spec.Basic.INDEX, 0, len(body), spec.BasicProperties.FLAG_HEADERS) + raw_headers
            )
            data += struct.pack(">BHI", spec.FRAME_HEADER, channel, len(header)) + header + bytes((spec.FRAME_END,))
        else:
            data += frame.Header(channel, len(body), properties).marshal()
        parts = (body[at : at + 130_000] for at in range(0, len(body), 130_000))
        data += b"".join(frame.Body(channel, part).marshal() for part in parts)
    return data


# --- to Redis ---------------------------------------------------------------------------------------------------------------


SESSION_ENDING_COMMANDS = frozenset(("auth", "client|reply", "hello", "multi", "quit", "reset", "select"))
"""Commands after which later commands would be misdirected or lost."""


class RedisFuzzer(Fuzzer):
    """Sends every Redis command and subcommand in `commands`, and calls every function, favouring permitted ones."""

    def __init__(self, seed: int, url: str, mesh: str, commands: Sequence[str], functions: Sequence[str]) -> None:
        super().__init__(seed)
        self._client = redis.Redis.from_url(url, socket_timeout=5)
        self._mesh = mesh
        self._keys = RegistryKeys(mesh)
        self._commands = sorted(commands)
        self._functions = sorted(functions)
        self._next_command, self._next_function = (
            self.rng.cycle_shuffled(self._commands),
            self.rng.cycle_shuffled(self._functions),
        )

    @property
    def untried(self) -> set[str]:
        return {*self._commands, *self._functions} - self.sent.keys()

    def send_next(self) -> None:
        rng = self.rng
        command = next(self._next_command) if rng.random() < 0.7 else rng.choice(REDIS_COMMANDS)
        if rng.random() < 0.3:
            command = next(self._next_function)
            right = (
                self._keys.mesh_keys,
                self._keys.service_keys(HOSTILE_SERVICE),
                self._keys.service_and_policy_keys(HOSTILE_SERVICE),
                self._keys.caller_keys("orders"),
            )
            keys = rng.choice((*right, [self._key() for _ in range(rng.choice((1, 2, 3, 8, 9)))]))
            arguments = [rng.choice(("FCALL", "FCALL_RO")), command, len(keys), *keys]
        else:
            arguments = [*command.split("|"), self._key()]
        arguments += [self._argument() for _ in range(rng.randrange(7))]
        self.sent[command] += 1
        try:
            self._client.execute_command(*arguments)
        except (redis.RedisError, OSError) as error:
            self.received[type(error).__name__] += 1
        else:
            self.received["OK"] += 1
        if command in SESSION_ENDING_COMMANDS:
            self._client.connection_pool.disconnect()

    def close(self) -> None:
        self._client.close()

    def _key(self) -> str:
        rng, mesh = self.rng, self._mesh
        service = rng.choice((*SERVICES, HOSTILE_SERVICE, HOSTILE_SERVICE))
        kinds = ("inst", "lease", "evicted", "ready", "expiries", "info", "unlogged", "reports", "callers")
        common = rng.choice(("state", "log", "services", "activations"))
        stored = rng.choice(("dedup", "req", "result", "claim"))
        return rng.choice(
            (
                f"mq:{{{mesh}:{service}}}:{rng.choice(kinds)}",
                f"mq:{{{mesh}}}:{common}",
                f"meshq:{mesh}:{stored}:{{{service}}}:x",
                rng.text(),
            )
        )

    def _argument(self) -> str | bytes | int:
        rng = self.rng
        fields = ("rev", "epoch", "sweep", "lowered", "policy", "a", "a:status", "a:commands", "created")
        return rng.choice(
            (
                *(rng.text(), rng.name(), rng.choice(fields), rng.choice(NUMBERS), rng.choice(NUMBERS)),
                *(f"{rng.choice(SERVICES)}/a", "+inf", "1 ready 0 0 1 400 0 0", msgpack.packb([rng.text()])),
                bytes(rng.choice((10, 1000, 2**16, LARGE_BYTES))),
            )
        )
