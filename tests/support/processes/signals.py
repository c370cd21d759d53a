"""Runs `meshq signals` as a subprocess or in a thread, with clients for its HTTP API and KEDA's gRPC API."""

import asyncio
import http.client
import importlib
import json
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import uvloop
from prometheus_client.parser import text_string_to_metric_families

from meshq.kube.api.client import KubernetesClient, ServiceAccount
from meshq.runtime.clock import SystemClock
from meshq.scaling.app import SignalsPorts, SignalsServer, read_settings
from meshq.settings import InvalidSettingsError
from tests.support.keda_stubs import PROTO_FILE, generate_stubs
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, PodResponse, environment, http_request
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, wait_for

EXTERNAL_METRICS_PATH = "/apis/external.metrics.k8s.io/v1beta1/namespaces/shop"


class KedaStubs(NamedTuple):
    """The generated modules: messages, and the client."""

    messages: Any
    client: Any


def load_keda_stubs(folder: Path) -> KedaStubs:
    """Generate the stubs in `folder`, and import them."""
    sys.path.insert(0, str(generate_stubs(PROTO_FILE.read_text(), folder)))
    try:
        return KedaStubs(
            importlib.import_module("externalscaler_pb2"), importlib.import_module("externalscaler_pb2_grpc")
        )
    finally:
        del sys.path[0]


class KedaClient:
    """A client that makes KEDA's requests to one server."""

    def __init__(self, port: int, stubs: KedaStubs) -> None:
        self._messages = stubs.messages
        self._channel = grpc.insecure_channel(f"{LOOPBACK}:{port}")
        self._client = stubs.client.ExternalScalerStub(self._channel)

    def desired_replicas(self, service: str) -> int:
        """GetMetrics. Raises grpc.RpcError."""
        request = self._messages.GetMetricsRequest(scaledObjectRef=self._ref(service), metricName="desired_replicas")
        (value,) = self._client.GetMetrics(request, timeout=WAIT_TIMEOUT_SECONDS).metricValues
        assert value.metricValue == value.metricValueFloat
        return int(value.metricValue)

    def error_code(self, service: str) -> Any:
        """Return the gRPC status code of GetMetrics, or None if it succeeds."""
        try:
            self.desired_replicas(service)
        except grpc.RpcError as error:
            return error.code()  # type: ignore[attr-defined]
        return None

    @contextmanager
    def recording_metrics(self, service: str) -> Iterator[set[int]]:
        """Collect the values that GetMetrics returns during the `with` block."""
        values, stopped = set[int](), threading.Event()

        def poll() -> None:
            while not stopped.wait(0.05):
                with suppress(grpc.RpcError):
                    values.add(self.desired_replicas(service))

        thread = threading.Thread(target=poll)
        thread.start()
        try:
            yield values
        finally:
            stopped.set()
            thread.join(WAIT_TIMEOUT_SECONDS)

    def is_active(self, service: str) -> bool:
        return bool(self._client.IsActive(self._ref(service), timeout=WAIT_TIMEOUT_SECONDS).result)

    @contextmanager
    def stream(self, service: str) -> Iterator[IsActiveStream]:
        call = self._client.StreamIsActive(self._ref(service))
        stream = IsActiveStream(call)
        try:
            yield stream
        finally:
            call.cancel()
            stream.join()

    def close(self) -> None:
        self._channel.close()

    def _ref(self, service: str) -> Any:
        return self._messages.ScaledObjectRef(
            name=service, namespace="shop", scalerMetadata={"service": service, "scalerAddress": "signals:3591"}
        )


class IsActiveStream:
    """A StreamIsActive call that is read in a background thread."""

    def __init__(self, call: Any) -> None:
        self.received: list[tuple[float, bool]] = []
        """The monotonic arrival time and value of each message."""
        self.failed = False
        """Whether the stream ended with an error."""
        self._thread = threading.Thread(target=self._read, args=(call,))
        self._thread.start()

    def wait_for_value(self, active: bool, since: float) -> float:
        """Wait for the first message with this value after `since`, and return its arrival time."""
        wait_for(lambda: self._find_time(active, since), WAIT_TIMEOUT_SECONDS, f"StreamIsActive {active}", poll=0.01)
        received_at = self._find_time(active, since)
        assert received_at is not None
        return received_at

    @property
    def ended(self) -> bool:
        return not self._thread.is_alive()

    def join(self) -> None:
        self._thread.join(WAIT_TIMEOUT_SECONDS)
        assert self.ended

    def _find_time(self, active: bool, since: float) -> float | None:
        return next((at for at, value in self.received if at > since and value is active), None)

    def _read(self, call: Any) -> None:
        try:
            for response in call:
                self.received.append((time.monotonic(), response.result))
        except grpc.RpcError:  # it was cancelled, or the server was killed
            self.failed = True


class SignalsHttpClient:
    """A client for the HTTP API of the server on `port`."""

    def __init__(self, port: int) -> None:
        self.port = port

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.port}"

    def get(self, target: str) -> PodResponse:
        return http_request(self.port, target)

    def external_metric(self, metric: str, service: str) -> PodResponse:
        """Request one service's metric from the external metrics API."""
        return self.get(f"{EXTERNAL_METRICS_PATH}/{metric}?labelSelector=service%3D{service}")

    def scale_rows(self) -> dict[str, dict[str, Any]]:
        """Topic -> its row of /v1/scale; {} while there is none."""
        try:
            response = self.get("/v1/scale")
        except OSError, http.client.HTTPException:
            return {}
        return {row["topic"]: row for row in json.loads(response.body)} if response.status == 200 else {}

    def topic_metrics(self, topic: str) -> dict[str, float]:
        """Return the topic's series in /metrics, with the prefix `meshq_scale_` removed."""
        return {
            sample.name.removeprefix("meshq_scale_"): sample.value
            for sample in self._samples()
            if sample.labels.get("topic") == topic
        }

    @property
    def is_leader(self) -> bool:
        (leader,) = (sample.value for sample in self._samples() if sample.name == "meshq_signals_leader")
        return bool(leader)

    def _samples(self) -> list[Any]:
        families = text_string_to_metric_families(self.get("/metrics").body.decode())
        return [sample for family in families for sample in family.samples]


class SignalsProcess(SignalsHttpClient):
    """One process of `meshq signals`."""

    def __init__(self, log: Path, settings: Mapping[str, str], python_args: Sequence[str] = ("-m", "meshq")) -> None:
        """Start the process with `settings` as its environment."""
        super().__init__(free_port())
        self.grpc_port = free_port()
        ports = ["--grpc-port", str(self.grpc_port), "--http-port", str(self.port), "--listen", LOOPBACK]
        env = environment({"MESHQ_LOG_FORMAT": "text", **settings})
        self._process = ServerProcess([sys.executable, *python_args, "signals", *ports], log, env)

    @property
    def output(self) -> str:
        return self._process.log.read_text(errors="replace")

    @property
    def running(self) -> bool:
        return self._process.running

    def start(self) -> SignalsProcess:
        self._process.start()
        return self

    def wait_ready(self) -> SignalsProcess:
        self.wait(self._is_ready, "ready")
        return self

    def wait(self, predicate: Callable[[], object], description: str, timeout: float = WAIT_TIMEOUT_SECONDS) -> None:
        """Like `wait_for`, but include this server's output in the failure."""
        try:
            wait_for(predicate, timeout, description, poll=0.05)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; {self.scale_rows()}; the end of its log:\n{self._process.tail(30)}") from None

    def kill(self) -> None:
        """Send SIGKILL, and wait for the process to exit."""
        self._process.kill()

    def terminate(self) -> int:
        """Send SIGTERM, and return the exit code."""
        self._process.send_signal(signal.SIGTERM)
        wait_for(lambda: not self.running, WAIT_TIMEOUT_SECONDS, "the end of meshq signals", poll=0.01)
        code = self._process.exit_code
        assert code is not None
        return code

    def close(self) -> None:
        self._process.stop()

    def _is_ready(self) -> bool:
        assert self.running, self._process.tail(30)
        with suppress(OSError, http.client.HTTPException):
            return self.get("/readyz").status == 200
        return False


@contextmanager
def running_signals(
    log: Path, python_args: Sequence[str] = ("-m", "meshq"), /, **settings: str
) -> Iterator[SignalsProcess]:
    """Run `meshq signals`. `settings` get the prefix MESHQ_.

    On exit, raise AssertionError if it logged an unexpected exception.
    """
    process = SignalsProcess(log, {f"MESHQ_{name.upper()}": value for name, value in settings.items()}, python_args)
    try:
        yield process.start()
    except BaseException:
        print(process.output)  # pytest shows it with the failure
        raise
    finally:
        process.close()
    assert "Traceback" not in process.output, process.output


@contextmanager
def signals_in_thread(environment: Mapping[str, str], account: ServiceAccount) -> Iterator[SignalsPorts]:
    """Run the server in a thread, with a Kubernetes service account that a subprocess outside a pod cannot get."""
    account.token_path.with_name("namespace").write_text("meshq")
    server = SignalsServer(read_settings(environment), SystemClock(), environment, lambda _: KubernetesClient(account))
    started = Future[tuple[SignalsPorts, asyncio.AbstractEventLoop, asyncio.Event]]()

    async def serve() -> None:
        stopped = asyncio.Event()
        try:
            ports = await server.start(LOOPBACK, SignalsPorts(0, 0, 0))
            started.set_result((ports, asyncio.get_running_loop(), stopped))
            await stopped.wait()
        except InvalidSettingsError as error:
            started.set_exception(error)
        finally:
            await server.close()

    thread = threading.Thread(target=uvloop.run, args=(serve(),))
    thread.start()
    try:
        ports, loop, stopped = started.result(WAIT_TIMEOUT_SECONDS)
        try:
            yield ports
        finally:
            loop.call_soon_threadsafe(stopped.set)
    finally:
        thread.join(WAIT_TIMEOUT_SECONDS)
        assert not thread.is_alive()
