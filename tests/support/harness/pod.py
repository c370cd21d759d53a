"""One pod of the harness: a real sidecar and, unless the pod only calls out, its application."""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from prometheus_client.parser import text_string_to_metric_families

from meshq import Mesh, Service
from meshq.settings import load_settings, with_instance_defaults
from meshq_sidecar.app import Sidecar
from tests.support.harness.faults import BrokerProxy
from tests.support.harness.http import App, HeaderItems, Response, fetch, header_list

if TYPE_CHECKING:
    from tests.support.harness.mesh import Harness


class Pod:
    """Created by `Harness.start` and `Harness.start_client`.

    The request methods take an operation such as `POST /orders?id=1` and the keyword arguments of `fetch`. They send
    the request in the background and return a task: await it for the response, or cancel it to disconnect.
    """

    app: App
    """Absent if the pod only calls out or serves with the SDK."""

    def __init__(self, harness: Harness, environment: Mapping[str, str], user: str, app: App | None) -> None:
        self.harness = harness
        self._settings = settings = with_instance_defaults(load_settings(environment))
        self.service, self.instance = settings.service, settings.instance
        self.port, self.admin_port, self.dns_port = settings.port, settings.admin_port, settings.dns_port
        self.peer_port = settings.peer_port
        self.running = False
        if app is not None:
            self.app = app
        self.broker = BrokerProxy(harness.connect_broker(user), harness.faults, self)
        self.registry = harness.connect_registry(self)
        self.store = harness.connect_store(self)
        self._sidecar = Sidecar(
            settings,
            self.broker,  # type: ignore[arg-type]
            self.registry,
            self.store,
            harness.clock,
            rng=lambda: harness.jitter,
        )

    def __repr__(self) -> str:
        return f"<Pod {self.instance}>"

    def request(self, operation: str, *, port: int | None = None, **options: Any) -> asyncio.Task[Response]:
        """Send any request to the sidecar's application port, or to another `port`."""
        return self.harness.spawn(fetch(port or self.port, operation, **options))

    def api(self, operation: str, *, headers: Mapping[str, str] = {}, **options: Any) -> asyncio.Task[Response]:
        """Send a request that may change the sidecar's state: it has the CSRF protection header."""
        return self.request(operation, headers={"Meshq-Api": "1", **headers}, **options)

    def admin(self, operation: str, **options: Any) -> asyncio.Task[Response]:
        """Send a request to the sidecar's admin port."""
        return self.request(operation, port=self.admin_port, **options)

    def call(self, address: str, operation: str = "GET /", **options: Any) -> asyncio.Task[Response]:
        """Make a request-reply call."""
        method, _, target = operation.partition(" ")
        return self.request(f"{method} /v1/call/{address}{target}", **options)

    def publish(self, event: str, **options: Any) -> asyncio.Task[Response]:
        return self.request(f"POST /v1/publish/{event}", **options)

    async def send(self, address: str, operation: str = "POST /", *, headers: HeaderItems = (), **options: Any) -> str:
        """Send a job, assert that it is accepted, and return its id."""
        headers = [("Prefer", "respond-async"), *header_list(headers)]
        response = await self.call(address, operation, headers=headers, **options)
        assert response.status == 202, response
        return str(response.json()["id"])

    async def result(self, call_id: str) -> Response:
        """Return the status of a job, after everything that is due now has happened."""
        await self.harness.settle()
        return await self.request(f"GET /v1/jobs/{call_id}/result")

    async def job(self, job_id: str) -> dict[str, Any]:
        """Return the JSON of `GET /v1/jobs/<id>`, with its `state`, and assert that this service has sent that job."""
        await asyncio.sleep(0.2)  # the sidecars write their updates to job records in batches
        response = await self.request(f"GET /v1/jobs/{job_id}")
        assert response.status == 200, response
        return dict(response.json())

    async def raise_prefetch(self) -> None:
        """Complete one fast job, so that the sidecar fetches more messages than the app has slots.

        The prefetch shrinks again within seconds if the app completes nothing. The job is removed from `app.requests`.
        """
        await self.send(self.service)
        (await self.app.next_request()).respond()
        await asyncio.sleep(1.1)  # until the sidecar has sampled the service time
        self.app.requests.clear()

    async def look_up(self, service: str) -> None:
        """Bring a service into the sidecar's snapshot, as an earlier call would have."""
        await self.request(f"GET /v1/services/{service}")

    async def status(self) -> dict[str, Any]:
        """Return the JSON of `GET /v1/self`."""
        token = {"Meshq-Token": self._settings.api_token} if self._settings.api_token else {}
        return dict((await self.request("GET /v1/self", headers=token)).json())

    async def is_ready(self) -> bool:
        return (await self.admin("GET /readyz")).status == 200

    async def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the `/metrics` samples that have this name and these labels.

        Raises:
            KeyError: The sidecar has no such metric.
        """
        text = (await self.admin("GET /metrics")).body.decode()
        # Parsing only the relevant lines is a hundred times faster than parsing all histograms.
        if not any(f"# TYPE {family} " in text for family in (name, name.rpartition("_")[0])):
            raise KeyError(name)
        lines = "".join(line for line in text.splitlines(keepends=True) if line.startswith((f"{name} ", f"{name}{{")))
        samples = (sample for family in text_string_to_metric_families(lines) for sample in family.samples)
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    async def resolve(self, name: str) -> tuple[str, list[str]]:
        """Query mesh DNS for the A records of `name`. Return the response code, such as NXDOMAIN, and the addresses."""
        import dns.message  # a slow import that most tests do not need

        reader, writer = await asyncio.open_connection("127.0.0.1", self.dns_port)
        writer.write(dns.message.make_query(name, "A").to_wire(prepend_length=True))
        response = dns.message.from_wire(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
        writer.close()
        return response.rcode().name, [str(record) for records in response.answer for record in records]

    def sdk(self, **options: Any) -> Mesh:
        """Return an SDK client of this sidecar. The harness closes it."""
        mesh = Mesh(f"http://127.0.0.1:{self.port}", **{"token": self._settings.api_token, **options})
        self.harness.sdk_cleanup.push_async_callback(mesh.close)
        return mesh

    async def serve(self, service: Service) -> None:
        """Serve an SDK service over the link until the test ends. Create it with `mesh=pod.sdk()`."""
        await self.harness.sdk_cleanup.enter_async_context(service.serving())
        await self.harness.until(self.is_ready)
        await self.harness.sync()

    @property
    def revision(self) -> int:
        """The revision of the registry snapshot that the sidecar has."""
        return self._sidecar.watcher.snapshot.revision

    async def start(self) -> None:
        self.running = True
        await self._sidecar.start()

    def terminate(self) -> asyncio.Task[None]:
        """Send SIGTERM. The task ends when the sidecar has drained and exited."""

        async def drain_and_stop() -> None:
            await self._sidecar.drain()
            await self.stop()

        return self.harness.spawn(drain_and_stop())

    async def kill(self) -> None:
        """Lose the pod, as with SIGKILL: the sidecar neither settles its messages nor deregisters."""
        self.harness.network.reset(self.peer_port)
        for dependency in ("broker", "registry", "store"):
            self.harness.faults.outage(dependency, self)
        if hasattr(self, "app"):
            self.app.stop()
        await self.stop()

    async def stop(self) -> None:
        """Stop the sidecar without a drain, and reset its clients' connections."""
        if self.running:
            self.running = False
            for port in (self.port, self.admin_port):
                self.harness.network.reset(port)
            await self._sidecar.stop()
