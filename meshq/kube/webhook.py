"""The `meshq webhook` program: an HTTPS admission webhook that adds sidecars to new pods."""

import asyncio
import logging
import os
import ssl
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import uvloop
from fastapi import APIRouter, Depends, FastAPI, Request, Response
from fastapi.responses import PlainTextResponse
from pydantic import ValidationError

from meshq import logs, web
from meshq.adapters.clock import SystemClock
from meshq.adapters.http.asgi import AsgiServer, Limits
from meshq.adapters.tls import server_context
from meshq.core.http import problem
from meshq.core.scaling.deployment import ClusterFault
from meshq.interfaces import Clock
from meshq.kube import certificates
from meshq.kube.admission import ReviewRequest, ReviewResponse, admit
from meshq.kube.certificates import Issued, Pem
from meshq.kube.pod import SidecarChoice
from meshq.settings import BadSettings, SettingFault
from meshq.settings.ignored import log_warnings, unused_variables
from meshq.settings.loader import read_values
from meshq.settings.servers import variables
from meshq.tasks import Tasks, told_to_stop

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import Kubernetes

logger = logging.getLogger(__name__)

NAME = "meshq-webhook"
"""The name of the webhook's Service, Secret and MutatingWebhookConfiguration."""
LOOK = 10.0
"""Seconds between checks for a new certificate."""
AGAIN = 1.0
"""Seconds before a failed first check is retried; doubles up to LOOK."""
IDLE = 150.0
"""Seconds. Longer than the 90 s after which the API server closes an idle connection: if the webhook closed it first, a
request could be in flight.
"""
LAST_ANSWERS = 5.0
NOT_A_REVIEW = "this is for the Kubernetes API server, which sends an AdmissionReview of admission.k8s.io/v1 with a Pod"

Source = Callable[[], Awaitable[Pem]]
"""Returns the current certificate. Raises ClusterFault or OSError, whose message says what to do."""


class OwnCertificate:
    """A `Source` whose authority all replicas share through a Secret and register with the API server."""

    def __init__(self, cluster: "Kubernetes", namespace: str, clock: Clock) -> None:
        self._cluster = cluster
        self._namespace = namespace
        self._clock = clock
        self._shown: Issued | None = None
        self._signer: Issued | None = None

    async def __call__(self) -> Pem:
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        secret = await self._cluster.secret(self._namespace, NAME)
        found = certificates.from_secret(secret.values)
        wanted = certificates.authorities(found, now)
        kept = certificates.in_secret(wanted)
        if wanted != found:
            await self._cluster.set_secret(self._namespace, NAME, secret._replace(values=kept))
            logger.info("there is a new authority for the webhook's certificates")
        await self._cluster.trust(NAME, kept[certificates.CERTS])
        signer = certificates.signer(wanted, now)
        if self._shown is None or self._signer is None or self._signer.cert != signer.cert or self._shown.is_old(now):
            self._shown = certificates.certificate(signer, f"{NAME}.{self._namespace}.svc", now)
            self._signer = signer
        return self._shown.pem


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """A `Source`: the files of a mounted Secret, which cert-manager, for instance, renews."""

    cert: Path
    key: Path

    async def __call__(self) -> Pem:
        return Pem(self.cert.read_bytes(), self.key.read_bytes())


def create_app(choice: SidecarChoice) -> FastAPI:
    """Create the application. It has no OpenAPI document, because Kubernetes defines the API and is its only client."""
    app = web.create_app("meshq webhook", dependencies=[Depends(web.deny_by_default)])
    # The API server sends no credentials by default. A review changes nothing and reveals no secrets.
    router = APIRouter(dependencies=[Depends(web.allow_anonymous)])

    # GET is routed so that a manual check gets NOT_A_REVIEW.
    @router.api_route(
        "/inject", methods=["GET", "POST"], response_model=ReviewResponse, response_model_exclude_none=True
    )
    async def inject(request: Request) -> ReviewResponse | Response:
        try:
            # As a body parameter, it would be rejected unless its Content-Type is JSON.
            review = ReviewRequest.model_validate_json(await request.body())
        except ValidationError:
            return web.to_response(problem(400, "Bad request", NOT_A_REVIEW))
        return ReviewResponse(response=admit(review.request, choice))

    @router.get("/livez", response_class=PlainTextResponse)
    @router.get("/readyz", response_class=PlainTextResponse)
    async def health() -> str:
        return "ok\n"

    app.include_router(router)
    return app


class Webhook:
    """One replica. Polls `source` for the certificate; a new certificate does not close open connections."""

    def __init__(self, source: Source, choice: SidecarChoice) -> None:
        self._source = source
        self._app = create_app(choice)
        self._shown: Pem | None = None
        self._tls = server_context()
        self._server = AsgiServer(Limits(idle_timeout=IDLE))
        self._tasks = Tasks()
        self._ready = asyncio.Event()

    async def start(self, listen: str, port: int) -> int:
        """Waits for a certificate, then listens. Returns the port. Raises OSError."""
        self._tasks.start(self._renew(), "renew the certificate")
        await self._ready.wait()
        return await self._server.listen(listen, port, self._app, self._tls)

    async def close(self) -> None:
        await self._tasks.close()
        await self._server.close(LAST_ANSWERS)

    async def look(self) -> None:
        """Loads the certificate if it has changed. Raises ClusterFault or OSError."""
        pem = await self._source()
        if pem != self._shown:
            _load(server_context(), pem)  # a trial run: a mismatched pair would leave the live context without a key
            _load(self._tls, pem)
            self._shown = pem
            logger.info("the webhook shows a new certificate")

    async def _renew(self) -> None:
        pause, said = AGAIN, ""
        while True:
            try:
                await self.look()
                self._ready.set()
                pause, said = LOOK, ""
            except (ClusterFault, OSError) as fault:
                if str(fault) != said:
                    logger.warning("the webhook's certificate: %s; trying again", fault)
                said = str(fault)
            except Exception:
                logger.exception("the webhook's certificate could not be looked at; trying again")
            await asyncio.sleep(pause)
            pause = min(2 * pause, LOOK)


def _load(context: ssl.SSLContext, pem: Pem) -> None:
    """Raises OSError. The `ssl` module loads certificates only from files."""
    with TemporaryDirectory(prefix="meshq-") as folder:
        cert, key = Path(folder, "cert"), Path(folder, "key")
        cert.write_bytes(pem.cert)
        key.write_bytes(pem.key)
        try:
            context.load_cert_chain(cert, key, "")
        except ssl.SSLError as error:
            raise OSError(f"these are not a PEM certificate and its key: {error}") from error


# --- the program ------------------------------------------------------------------------------------------------------------


def run(listen: str, port: int, choice: SidecarChoice, files: CertificateFiles | None) -> None:
    """Raises BadSettings."""
    faults: list[SettingFault] = []
    found = read_values(variables(os.environ, "log_level", "log_format"), faults)
    if faults:
        raise BadSettings(faults)
    logs.configure(found.get("log_level", "info"), found.get("log_format", ""))
    log_warnings(unused_variables(os.environ, "meshq webhook", found))
    uvloop.run(_run(listen, port, choice, files))


async def _run(listen: str, port: int, choice: SidecarChoice, files: CertificateFiles | None) -> None:
    async with AsyncExitStack() as stack:
        source = files or await _own_certificate(stack)
        webhook = Webhook(source, choice)
        stack.push_async_callback(webhook.close)
        try:
            bound = await webhook.start(listen, port)
        except OSError as error:
            raise BadSettings([SettingFault("--port", f"{listen} port {port}: {error.strerror or error}")]) from error
        stop = told_to_stop()  # only now, because until here there is nothing to finish
        logger.info("the webhook listens on %s port %d", listen, bound)
        await stop.wait()
        logger.info("stopping")


async def _own_certificate(stack: AsyncExitStack) -> OwnCertificate:
    """Imports the Kubernetes client lazily, because a webhook that is given a certificate does not need it."""
    from meshq.adapters.kubernetes import FOLDER, Kubernetes, in_cluster

    try:
        cluster = Kubernetes(in_cluster(os.environ))
        stack.push_async_callback(cluster.close)
        return OwnCertificate(cluster, (FOLDER / "namespace").read_text().strip(), SystemClock())
    except (ClusterFault, OSError) as fault:
        raise BadSettings(
            [SettingFault("--tls-cert", f"without it meshq makes the certificate, but {fault}")]
        ) from fault
