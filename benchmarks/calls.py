"""The request-reply workloads. docs/reference/benchmarks.md describes them.

All sidecars belong to one mesh and run for the whole benchmark, so the rounds measure their steady state. Each `_start`
function is cached: the cases that need the same process share it.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.request import urlopen

from benchmarks import baseline, mesh, network, tokens
from benchmarks.envoy import Envoy, Role, running_envoy
from benchmarks.measure import BODY, Host, Sample, expect_line, python_command, run_client, wait_until
from benchmarks.mesh import SidecarProcess
from benchmarks.rounds import (
    CAPTURED,
    ENVOY,
    MESH,
    MOLECULER,
    NGINX,
    PEER_TO_PEER,
    PIKA,
    QUEUED,
    SDK,
    BenchEnvironment,
    Case,
    Measurement,
    Workload,
)
from benchmarks.vhosts import new_vhost, wait_for_replicas
from meshq.core.names import qualify, topic_name
from meshq.core.protocol.topology import call_queue
from meshq.core.registry.capture import ServicePort
from tests.support import ROOT
from tests.support.servers.nginx import Nginx, running_nginx
from tests.support.servers.processes import LOOPBACK, free_port, is_listening

MOLECULER_PACKAGES = ROOT / "build" / "moleculer" / "node_modules"
MOLECULER_COMMAND = ("env", f"NODE_PATH={MOLECULER_PACKAGES}", "node", str(ROOT / "benchmarks/moleculer/peer.js"))
ECHO, FASTAPI, UNEQUAL, RESTART, BURST = "echo", "fastapi", "unequal", "restart", "burst"
GRPC = "grpc"
TOKENS = "tokens"
ECHO_APP = ("benchmarks.echo",)
GRPC_APP = ("tests.support.processes.grpc_app", "serve")
MIN_PEER_SHARE = 0.9
"""The share of calls that must take the fast path in a `peerToPeer` case. A new caller queues its first burst."""
UNEQUAL_SECONDS = (0.1, 0.1, 0.1, 0.5)
"""The service times of four workers that serve one call at a time, like GPUs."""
UNEQUAL_RATE = 0.7 * sum(1 / seconds for seconds in UNEQUAL_SECONDS)
BURST_SLOTS, BURST_SERVICE_SECONDS, BURST_MAX_REQUESTS = 16, 0.05, 64
RESTART_AT_SECONDS, RESTART_SECONDS = 2.0, 2.0
NO_SERVERS: dict[str, Sequence[int]] = {"broker": [], "redis": []}


class Load(NamedTuple):
    concurrency: int
    """Number of calls in flight, over all callers."""
    callers: int = 1
    """Number of calling sidecars, proxies or broker connections."""
    body_bytes: int = len(BODY)
    app: str = ECHO
    slots: int = 0
    """The receiving sidecar's MESHQ_APP_CONCURRENCY; 0 for the default, which does not limit calls."""
    rate: float = 0
    """The calls per second of an open loop, which ignores `concurrency`."""
    seconds: float = 0
    """The duration of an open loop."""
    calls_per_page: int = 1
    """The number of sequential calls to the gRPC app that are measured as one message."""
    headers: Sequence[str] = ()
    """Further headers of each request, as for `benchmarks.http_load`."""

    def to_arguments(self, bench: BenchEnvironment) -> list[str]:
        if self.rate:
            return [f"--rate={self.rate}", f"--seconds={self.seconds}"]
        return [f"--concurrency={self.concurrency}", f"--body-bytes={self.body_bytes}", f"--seconds={bench.seconds}"]


class App(NamedTuple):
    port: int
    pid: int


def _measure_http(
    bench: BenchEnvironment,
    load: Load,
    ports: Sequence[int],
    path: str,
    pids: Mapping[str, Sequence[int]],
    *options: str,
) -> Sample:
    options += tuple(f"--header={header}" for header in load.headers)
    command = python_command("benchmarks.http_load", path, *map(str, ports), *options, *load.to_arguments(bench))
    if load.app == RESTART:  # only the app, so that its proxy or sidecar keeps running
        with _start_app_to_restart(bench).restarting():
            return run_client(command, {**pids, "apps": []})
    return run_client(command, pids)


def _measure_grpc(load: Load, port: int, service: str, pids: Mapping[str, Sequence[int]], seconds: float) -> Sample:
    arguments = (port, service, load.concurrency, seconds, load.calls_per_page)
    return run_client(python_command("benchmarks.grpc_load", *map(str, arguments)), pids)


def _prepare_client(
    bench: BenchEnvironment,
    load: Load,
    ports: Sequence[int],
    pids: Mapping[str, Sequence[int]],
    service: str = "",
    host: str = LOOPBACK,
) -> Measurement:
    """Select the client for the load's app. `service` is the name to call if the ports belong to sidecars."""
    if load.app == GRPC:
        return partial(_measure_grpc, load, ports[0], service or GRPC, pids, bench.seconds)
    if load.app == TOKENS:
        return partial(run_client, python_command(tokens.__name__, "read", str(ports[0]), host), pids)
    path = f"/v1/call/{service}@1/echo" if service else "/echo"
    return partial(_measure_http, bench, load, ports, path, pids, f"--host={host}")


class RestartableApp:
    def __init__(self, bench: BenchEnvironment) -> None:
        self._stack, self.port = bench.stack.enter_context(ExitStack()), free_port()
        self._start()

    def _start(self) -> None:
        self._stack.enter_context(Host.start_process(python_command(*ECHO_APP, str(self.port))))
        wait_until(partial(is_listening, self.port), "the app")

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """Stop the app shortly after the start of the block, and start it again after `RESTART_SECONDS`."""

        def restart() -> None:
            self._stack.close()
            threading.Event().wait(RESTART_SECONDS)
            self._start()

        (timer := threading.Timer(RESTART_AT_SECONDS, restart)).start()
        yield
        timer.join()


_start_app_to_restart = cache(RestartableApp)


@cache
def _start_app(bench: BenchEnvironment, name: str) -> App:
    # The app is idle between its measurements, and must not close a connection just as the next one starts.
    uvicorn = ("uvicorn", "benchmarks.fastapi_app:app", "--log-level=warning", "--timeout-keep-alive=3600", "--port")
    if name == BURST:
        return _run_app(bench, ECHO_APP, *map(str, (BURST_SERVICE_SECONDS, BURST_SLOTS, BURST_MAX_REQUESTS)))
    if name == GRPC:
        return _run_app(bench, GRPC_APP)
    if name == TOKENS:
        return _run_app(bench, (tokens.__name__, "serve"))
    if name == RESTART:
        return App(_start_app_to_restart(bench).port, 0)
    return _run_app(bench, uvicorn if name == FASTAPI else ECHO_APP)


@cache
def _start_workers(bench: BenchEnvironment) -> list[App]:
    return [_run_app(bench, ECHO_APP, str(seconds)) for seconds in UNEQUAL_SECONDS]


def _run_app(bench: BenchEnvironment, module: Sequence[str], *arguments: str) -> App:
    port = free_port()
    process = bench.stack.enter_context(Host.start_process(python_command(*module, str(port), *arguments)))
    wait_until(partial(is_listening, port), module[0])
    return App(port, process.pid)


# --- meshq ------------------------------------------------------------------------------------------------------------


@cache
def _create_mesh(bench: BenchEnvironment) -> dict[str, str]:
    return bench.stack.enter_context(mesh.new_mesh(bench))


def _add_sidecar(bench: BenchEnvironment, settings: Mapping[str, str], *module: str) -> SidecarProcess:
    return bench.stack.enter_context(mesh.start_ready_sidecar({**_create_mesh(bench), **settings}, *module))


def _wait_for_call_queue(bench: BenchEnvironment, service: str) -> None:
    wait_for_replicas(bench.cluster, _create_mesh(bench)["MESHQ_BROKER_URL"], [call_queue(topic_name(service, 1))])


@cache
def _start_caller(bench: BenchEnvironment, number: int, reserved_for: str) -> SidecarProcess:
    """`reserved_for` is the only service that the sidecar calls, or "" for a shared sidecar."""
    return _add_caller(bench, {})


def _add_caller(bench: BenchEnvironment, settings: Mapping[str, str]) -> SidecarProcess:
    return _add_sidecar(
        bench, {**bench.move_to_other_node(_create_mesh(bench)), "MESHQ_SERVICE": mesh.CALLER, **settings}
    )


@cache
def _start_callee(bench: BenchEnvironment, service: str, app: App, slots: int, mode: str) -> SidecarProcess:
    limit = {"MESHQ_APP_CONCURRENCY": str(slots)} if slots else {}
    settings = _create_mesh(bench) | mesh.app_settings(app.port, service) | limit
    sidecar = bench.stack.enter_context(mesh.start_callee(settings, mode))
    _wait_for_call_queue(bench, service)
    return sidecar


def _prepare_mesh(load: Load, bench: BenchEnvironment, mode: str = MESH) -> Measurement:
    apps = _start_workers(bench) if load.app == UNEQUAL else [_start_app(bench, load.app)]
    service = load.app + (f"-{load.slots}" if load.slots else "") + ("" if mode == MESH else f"-{mode}")
    callees = [_start_callee(bench, service, app, load.slots, mode) for app in apps]
    # The shared callers neither import the HTTP/2 library nor have peer connections.
    reserved_for = service if load.app == GRPC or mode == PEER_TO_PEER else ""
    callers = [_start_caller(bench, number, reserved_for=reserved_for) for number in range(load.callers)]
    pids = {"sidecars": [sidecar.pid for sidecar in (*callers, *callees)], "apps": [app.pid for app in apps]}
    measure = _prepare_client(bench, load, [caller.port for caller in callers], pids, service)
    measure_fast_path = partial(_measure_fast_path, measure, load, callers)
    if mode == PEER_TO_PEER:
        return partial(_measure_peer_to_peer, measure_fast_path, load, callers, service)
    return measure if mode == QUEUED or load.rate else measure_fast_path


def _measure_fast_path(measure: Measurement, load: Load, callers: Sequence[SidecarProcess]) -> Sample:
    def count_calls() -> float:
        return sum(caller.read_metric("meshq_fast_path_sent_total") for caller in callers)

    before = count_calls()
    sample = measure()
    # An open loop does not report its few warm-up calls.
    sample.fast_path_share = min(1, (count_calls() - before) / (sample.messages * load.calls_per_page))
    return sample


def _measure_peer_to_peer(measure: Measurement, load: Load, callers: Sequence[SidecarProcess], service: str) -> Sample:
    def warm_up(caller: SidecarProcess) -> None:
        if load.app == GRPC:
            _measure_grpc(load, caller.port, service, pids={}, seconds=0.1)
        else:
            mesh.send_warm_up_calls(service, caller)

    with mesh.require_peer_connections(callers, warm_up):
        sample = measure()
    share = sample.fast_path_share or 0
    if share < MIN_PEER_SHARE:
        raise RuntimeError(f"only {share:.0%} of the calls to {service} used a peer connection; the others were queued")
    return sample


class CapturedServices:
    """Kubernetes Services and the one sidecar that captures calls to them. A network namespace has room for only one."""

    def __init__(self, bench: BenchEnvironment) -> None:
        self._bench = bench
        self._ports: list[ServicePort] = []
        self.caller = _add_caller(bench, {"MESHQ_NAMESPACE": network.NAMESPACE, "MESHQ_CAPTURE": "enabled"})

    def add(self, name: str, app: App) -> tuple[str, SidecarProcess]:
        """Put a sidecar and a Service in front of an app. Return the cluster IP, once it is captured, and the sidecar."""
        bench = self._bench
        pod = {"MESHQ_NAMESPACE": network.NAMESPACE, "MESHQ_INSTANCE": network.POD, "MESHQ_LABELS": f"app={name}"}
        callee = _add_sidecar(bench, mesh.app_settings(app.port, name) | pod)
        _wait_for_call_queue(bench, qualify(name, network.NAMESPACE))
        self._ports.append(network.build_service_port(name, app.port, number=len(self._ports)))
        asyncio.run(
            network.write_capture_table(bench.get_plain_redis_url(_create_mesh(bench)), mesh.CALLER, self._ports)
        )
        (address,) = self._ports[-1].addresses

        def is_captured() -> bool:
            with urlopen(f"http://{address}:{app.port}/", timeout=30) as response:
                return "Meshq-Served-By" in response.headers

        wait_until(is_captured, f"a captured call to {name}")
        return address, callee


_create_captured_services = cache(CapturedServices)


@cache
def _start_captured_callee(bench: BenchEnvironment, name: str) -> tuple[str, SidecarProcess]:
    return _create_captured_services(bench).add(name, _start_app(bench, name))


def _prepare_captured(load: Load, bench: BenchEnvironment) -> Measurement:
    app = _start_app(bench, load.app)
    address, callee = _start_captured_callee(bench, load.app)
    caller = _create_captured_services(bench).caller
    pids = {"sidecars": [caller.pid, callee.pid], "apps": [app.pid]}
    measure = _prepare_client(bench, load, [app.port], pids, host=address)

    def measure_without_passthrough() -> Sample:
        count_before = caller.read_metric("meshq_passthrough_total")
        sample = measure()
        if caller.read_metric("meshq_passthrough_total") > count_before:
            raise RuntimeError(f"calls to {load.app} have passed through instead of using the mesh")
        return sample

    return measure_without_passthrough


@cache
def _start_sdk_callee(bench: BenchEnvironment) -> tuple[SidecarProcess, int]:
    """Return the sidecar and the PID of its SDK app."""
    outlives_sidecar = bench.stack.enter_context(ExitStack())
    sidecar = _add_sidecar(bench, {"MESHQ_SERVICE": SDK})
    app = outlives_sidecar.enter_context(
        Host.start_process(bench.sdk_command("benchmarks.sdk", "serve", sidecar.url, SDK))
    )
    wait_until(sidecar.is_consuming, "the app's link")
    _wait_for_call_queue(bench, SDK)
    return sidecar, app.pid


def _prepare_sdk(load: Load, bench: BenchEnvironment) -> Measurement:
    (callee, app_pid), caller = _start_sdk_callee(bench), _start_caller(bench, 0, reserved_for="")
    options = (f"--concurrency={load.concurrency}", f"--seconds={bench.seconds}")
    command = bench.sdk_command("benchmarks.sdk", "call", caller.url, SDK, *options)
    return partial(run_client, command, {"sidecars": [caller.pid, callee.pid], "apps": [app_pid]})


@cache
def _start_gateway(bench: BenchEnvironment) -> App:
    port, file = free_port(), Path(bench.stack.enter_context(TemporaryDirectory())) / "gateway.yaml"
    file.write_text(f"listeners: [{{port: {port}, http2: true}}]\nroutes: [{{rules: [{{backendRefs: [{ECHO}@1]}}]}}]\n")
    return App(
        port,
        _add_sidecar(
            bench,
            bench.move_to_other_node(_create_mesh(bench)),
            "meshq",
            "gateway",
            "--config",
            str(file),
            "--listen",
            LOOPBACK,
        ).pid,
    )


def _prepare_gateway(options: Sequence[str], load: Load, bench: BenchEnvironment) -> Measurement:
    app = _start_app(bench, ECHO)
    callee, gateway = _start_callee(bench, ECHO, app, 0, MESH), _start_gateway(bench)
    pids = {"sidecars": [gateway.pid, callee.pid], "apps": [app.pid]}
    return partial(_measure_http, bench, load, [gateway.port], "/echo", pids, *options)


def _prepare_grpc(load: Load, bench: BenchEnvironment) -> Measurement:
    return _prepare_mesh(load._replace(app=GRPC), bench)


def _prepare_tracing(percent: int, load: Load, bench: BenchEnvironment) -> Measurement:
    app, service, port = _start_app(bench, ECHO), f"traced-{percent}", free_port()
    collector = bench.stack.enter_context(
        Host.start_process(python_command("benchmarks.sink", str(port), "1"), "ready")
    )
    tracing = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOOPBACK}:{port}",
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": str(percent / 100),
        "no_proxy": LOOPBACK,
    }
    callee = _add_sidecar(bench, tracing | mesh.app_settings(app.port, service))
    caller = _add_caller(bench, tracing)
    _wait_for_call_queue(bench, service)
    pids = {"sidecars": [caller.pid, callee.pid], "apps": [app.pid]}
    expect_spans = cache(partial(expect_line, collector, "measuring"))

    def measure() -> Sample:
        sample = _measure_http(bench, load, [caller.port], f"/v1/call/{service}@1/echo", pids)
        expect_spans()
        return sample

    return measure


def start_idle_sidecar(bench: BenchEnvironment) -> tuple[SidecarProcess, float]:
    """Start a sidecar whose app receives no calls. Return it, and the seconds until it was ready."""
    app = _start_app(bench, ECHO)
    # The first sidecar of a new environment writes bytecode caches, which takes time and memory. The image has them.
    _start_callee(bench, ECHO, app, 0, MESH)
    sidecar = bench.stack.enter_context(mesh.start_sidecar(_create_mesh(bench) | mesh.app_settings(app.port, "idle")))
    return sidecar, sidecar.wait_ready()


# --- other systems ----------------------------------------------------------------------------------------------------


@cache
def _start_amqp_server(bench: BenchEnvironment, program: tuple[str, ...]) -> tuple[str, int]:
    """Start a program's echo server in a new virtual host. Return the broker URL and the server's PID."""
    _, url = bench.stack.enter_context(new_vhost(bench.cluster))
    return url, bench.stack.enter_context(Host.start_process([*program, "serve", url], "ready")).pid


def _prepare_amqp_client(
    program: tuple[str, ...], queues: Sequence[str], load: Load, bench: BenchEnvironment
) -> Measurement:
    url, pid = _start_amqp_server(bench, program)
    wait_for_replicas(bench.cluster, url, queues)
    command = [*program, "call", url, f"--callers={load.callers}", *load.to_arguments(bench)]
    return partial(run_client, command, {"apps": [pid], "redis": []})


@cache
def _start_nginx(
    bench: BenchEnvironment, upstream_ports: tuple[int, ...], number: int, role: str = "", is_grpc: bool = False
) -> Nginx:
    """`role` is the end of a mutual TLS connection, `client` or `server`, or "" for a proxy without TLS."""
    folder = Path(bench.stack.enter_context(TemporaryDirectory()))
    tls = {f"{role}_tls": bench.certificates} if role else {}
    return bench.stack.enter_context(running_nginx(upstream_ports, folder, max_conns=0, is_grpc=is_grpc, **tls))


def _prepare_nginx(load: Load, bench: BenchEnvironment) -> Measurement:
    app = _start_app(bench, load.app)
    is_grpc = load.app == GRPC
    callee = _start_nginx(bench, (app.port,), 0, "server", is_grpc)
    callers = [_start_nginx(bench, (callee.port,), number, "client", is_grpc) for number in range(load.callers)]
    pids = {"sidecars": [proxy.pid for proxy in (*callers, callee)], "apps": [app.pid], **NO_SERVERS}
    return _prepare_client(bench, load, [caller.port for caller in callers], pids)


@cache
def _start_envoy(bench: BenchEnvironment, upstream_ports: tuple[int, ...], number: int, role: Role) -> Envoy:
    return bench.stack.enter_context(running_envoy(upstream_ports, bench.certificates, role))


def _prepare_envoy(load: Load, bench: BenchEnvironment) -> Measurement:
    app = _start_app(bench, load.app)
    callee = _start_envoy(bench, (app.port,), number=0, role="server")
    callers = [_start_envoy(bench, (callee.port,), number, role="client") for number in range(load.callers)]
    pids = {"sidecars": [proxy.pid for proxy in (*callers, callee)], "apps": [app.pid], **NO_SERVERS}
    return _prepare_client(bench, load, [caller.port for caller in callers], pids)


def _prepare_balancers(start: Callable[..., Nginx | Envoy], load: Load, bench: BenchEnvironment) -> Measurement:
    workers = _start_workers(bench)
    callers = [start(bench, tuple(each.port for each in workers), number) for number in range(load.callers)]
    pids = {"sidecars": [proxy.pid for proxy in callers], "apps": [each.pid for each in workers], **NO_SERVERS}
    return _prepare_client(bench, load, [caller.port for caller in callers], pids)


def _prepare_direct(load: Load, bench: BenchEnvironment) -> Measurement:
    app = _start_app(bench, load.app)
    return _prepare_client(bench, load, [app.port], {"apps": [app.pid], **NO_SERVERS})


# --- the workloads ----------------------------------------------------------------------------------------------------

_CASES: dict[str, tuple[str, Callable[[Load, BenchEnvironment], Measurement]]] = {
    PIKA: ("Plain pika", partial(_prepare_amqp_client, python_command(baseline.__name__), [baseline.QUEUE])),
    CAPTURED: ("meshq, captured", _prepare_captured),
    MESH: ("meshq", _prepare_mesh),
    QUEUED: ("meshq with `fastPath: false`", partial(_prepare_mesh, mode=QUEUED)),
    PEER_TO_PEER: ("meshq with `peerToPeer: true`", partial(_prepare_mesh, mode=PEER_TO_PEER)),
    SDK: ("meshq, SDK at both ends", _prepare_sdk),
    MOLECULER: ("Moleculer, tuned", partial(_prepare_amqp_client, MOLECULER_COMMAND, [])),
    ENVOY: ("Envoy sidecars, mutual TLS", _prepare_envoy),
    NGINX: ("nginx sidecars, mutual TLS", _prepare_nginx),
    "least-conn": ("nginx with `least_conn`", partial(_prepare_balancers, _start_nginx)),
    "least-request": ("Envoy with `LEAST_REQUEST`", partial(_prepare_balancers, partial(_start_envoy, role="plain"))),
    "direct": ("Direct connection", _prepare_direct),
    "http1": ("Gateway, HTTP/1.1", partial(_prepare_gateway, [])),
    "http2": ("Gateway, HTTP/2", partial(_prepare_gateway, ["--http2"])),
    GRPC: ("meshq, unary gRPC with grpcio", _prepare_grpc),
    "sampled": ("meshq, 1% of calls traced", partial(_prepare_tracing, 1)),
    "all": ("meshq, all calls traced", partial(_prepare_tracing, 100)),
    "key": ("meshq, with an idempotency key", _prepare_mesh),
}
_CASES_WITH_REVISIONS = {MESH, QUEUED, PEER_TO_PEER, SDK, GRPC, "http1", "http2", "sampled", "all", "key"}
"""`CAPTURED` is missing, because only one sidecar can capture calls."""


def _build_cases(load: Load, *names: str) -> dict[str, Case]:
    return {
        name: Case(_CASES[name][0], partial(_CASES[name][1], load), name in _CASES_WITH_REVISIONS) for name in names
    }


def _build_rate_workload(rate: int, seconds: float, *names: str) -> Workload:
    cases = _build_cases(Load(0, rate=rate, seconds=seconds), *names)
    return Workload(f"rate-{rate}", f"{rate:,} calls a second", cases, is_open_loop=True)


WORKLOADS = (
    _build_rate_workload(20, 4, NGINX, ENVOY, CAPTURED, MESH),
    _build_rate_workload(200, 2, NGINX, ENVOY, CAPTURED, MESH, PEER_TO_PEER, QUEUED),
    _build_rate_workload(500, 2, NGINX, ENVOY, CAPTURED, MESH, PEER_TO_PEER),
    Workload(
        TOKENS,
        f"{tokens.STREAMS} streams of {tokens.TOKENS_PER_SECOND} tokens a second",
        _build_cases(Load(0, app=TOKENS), ENVOY, CAPTURED),
        is_open_loop=True,
    ),
    Workload(
        RESTART,
        f"An app that restarts for {RESTART_SECONDS:g} s, at 50 calls a second",
        _build_cases(Load(0, app=RESTART, rate=50, seconds=6), NGINX, ENVOY, MESH),
        is_open_loop=True,
        max_rounds=1,
    ),
    Workload(
        BURST,
        f"A burst of 500 calls to an app that holds {BURST_MAX_REQUESTS}",
        _build_cases(Load(0, app=BURST, slots=BURST_SLOTS, rate=2000, seconds=0.25), NGINX, MESH),
        is_open_loop=True,
        max_rounds=1,
    ),
    Workload(
        UNEQUAL,
        "Four single-slot workers of unequal speed",
        _build_cases(
            Load(0, callers=8, app=UNEQUAL, slots=1, rate=UNEQUAL_RATE, seconds=15), "least-conn", "least-request", MESH
        ),
        is_open_loop=True,
    ),
    Workload(
        "sequential",
        "Request-reply, sequential",
        _build_cases(Load(1), PIKA, CAPTURED, MESH, PEER_TO_PEER, QUEUED, SDK, MOLECULER, ENVOY, NGINX),
    ),
    Workload(
        "concurrent",
        "Request-reply, 32 concurrent, one caller",
        _build_cases(Load(32), PIKA, CAPTURED, MESH, PEER_TO_PEER, QUEUED, SDK, GRPC, MOLECULER, ENVOY, NGINX),
    ),
    Workload(
        "callers",
        "Request-reply, 32 concurrent, eight callers",
        _build_cases(Load(32, callers=8), PIKA, MESH, PEER_TO_PEER, MOLECULER, NGINX),
    ),
    Workload(
        "large",
        "Request-reply, 1 MB bodies",
        _build_cases(Load(8, body_bytes=1_000_000), PIKA, CAPTURED, MESH, PEER_TO_PEER, ENVOY, NGINX),
    ),
    Workload(
        "page",
        "A page of ten sequential gRPC calls",
        _build_cases(Load(1, app=GRPC, calls_per_page=10), "direct", NGINX, MESH, PEER_TO_PEER),
    ),
    Workload(
        "keyed",
        "Request-reply, sequential, with an idempotency key",
        _build_cases(Load(1), MESH) | _build_cases(Load(1, headers=("Idempotency-Key: {unique}",)), "key"),
    ),
    Workload("fastapi", "Request-reply, FastAPI app", _build_cases(Load(32, app=FASTAPI), "direct", MESH, NGINX)),
    Workload("saturated", "256 concurrent calls, 16 slots", _build_cases(Load(256, slots=16), PIKA, MESH, QUEUED)),
    Workload("gateway", "Gateway", _build_cases(Load(32), MESH, "http1", "http2")),
    Workload("tracing", "Tracing", _build_cases(Load(32), MESH, "sampled", "all")),
)
