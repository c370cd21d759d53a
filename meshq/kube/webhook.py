"""The injection webhook (`meshq webhook`): an HTTPS admission webhook that adds sidecars to new pods."""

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
from meshq.adapters.tls import create_server_context
from meshq.core.http import problem_response
from meshq.core.scaling.deployment import KubernetesApiError
from meshq.interfaces import Clock
from meshq.kube import certificates
from meshq.kube.admission import ReviewRequest, ReviewResponse, admit
from meshq.kube.certificates import IssuedCertificate, PemPair
from meshq.kube.pod import SidecarDefaults
from meshq.settings import InvalidSettingsError, SettingError
from meshq.settings.ignored import find_unused_variables, log_warnings
from meshq.settings.loader import parse_values
from meshq.settings.servers import get_variables
from meshq.tasks import BackgroundTasks, create_shutdown_event

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import KubernetesClient

logger = logging.getLogger(__name__)

WEBHOOK_NAME = "meshq-webhook"
"""The name of the webhook's Service, Secret and MutatingWebhookConfiguration."""
CERTIFICATE_POLL_INTERVAL_SECONDS = 10.0
"""Interval at which the webhook checks for a renewed TLS certificate."""
INITIAL_RETRY_DELAY_SECONDS = 1.0
"""Delay before retrying to load the certificate at startup. It doubles up to the normal poll interval."""
IDLE_TIMEOUT_SECONDS = 150.0
"""Timeout for idle connections.

It exceeds the API server's idle timeout of 90 s. If the webhook closed the connection first, a request could be in
flight.
"""
SHUTDOWN_TIMEOUT_SECONDS = 5.0
INVALID_REVIEW_MESSAGE = (
    "expected an admission.k8s.io/v1 AdmissionReview for a Pod, as sent by the Kubernetes API server"
)

CertificateSource = Callable[[], Awaitable[PemPair]]
"""Returns the current certificate. Raises KubernetesApiError or OSError, with a message that gives the fix."""


class SelfManagedCertificate:
    """A `CertificateSource` that issues its own certificates.

    The replicas share the CA through a Secret, and publish it in the webhook configuration's `caBundle`.
    """

    def __init__(self, cluster: "KubernetesClient", namespace: str, clock: Clock) -> None:
        self._kubernetes_client = cluster
        self._namespace = namespace
        self._clock = clock
        self._certificate: IssuedCertificate | None = None
        self._signer: IssuedCertificate | None = None

    async def __call__(self) -> PemPair:
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        secret = await self._kubernetes_client.get_secret(self._namespace, WEBHOOK_NAME)
        stored_authorities = certificates.from_secret(secret.values)
        authorities = certificates.rotate_authorities(stored_authorities, now)
        secret_values = certificates.to_secret(authorities)
        if authorities != stored_authorities:
            await self._kubernetes_client.set_secret(
                self._namespace, WEBHOOK_NAME, secret._replace(values=secret_values)
            )
            logger.info("updated the CA certificates in the webhook's Secret")
        await self._kubernetes_client.set_webhook_ca_bundle(WEBHOOK_NAME, secret_values[certificates.CA_CERT_FIELD])
        signer = certificates.select_signer(authorities, now)
        if (
            self._certificate is None
            or self._signer is None
            or self._signer.cert != signer.cert
            or self._certificate.is_due_for_renewal(now)
        ):
            self._certificate = certificates.issue_server_certificate(
                signer, f"{WEBHOOK_NAME}.{self._namespace}.svc", now
            )
            self._signer = signer
        return self._certificate.pem


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """A `CertificateSource` that reads the files of a mounted Secret, such as one that cert-manager renews."""

    cert: Path
    key: Path

    async def __call__(self) -> PemPair:
        return PemPair(self.cert.read_bytes(), self.key.read_bytes())


def create_app(defaults: SidecarDefaults) -> FastAPI:
    """Create the application. It has no OpenAPI document, because Kubernetes defines the API and is its only client."""
    app = web.create_app("meshq webhook", dependencies=[Depends(web.deny_by_default)])
    # The API server sends no credentials by default. A review changes nothing and reveals no secrets.
    router = APIRouter(dependencies=[Depends(web.allow_anonymous)])

    # GET is routed so that a manual check gets INVALID_REVIEW_MESSAGE.
    @router.api_route(
        "/inject", methods=["GET", "POST"], response_model=ReviewResponse, response_model_exclude_none=True
    )
    async def inject(request: Request) -> ReviewResponse | Response:
        try:
            # Parsed by hand: FastAPI would reject a body parameter unless the Content-Type is JSON.
            review = ReviewRequest.model_validate_json(await request.body())
        except ValidationError:
            return web.to_response(problem_response(400, "Bad request", INVALID_REVIEW_MESSAGE))
        return ReviewResponse(response=admit(review.request, defaults))

    @router.get("/livez", response_class=PlainTextResponse)
    @router.get("/readyz", response_class=PlainTextResponse)
    async def health() -> str:
        return "ok\n"

    app.include_router(router)
    return app


class Webhook:
    """One replica of the injection webhook. It reloads renewed certificates without closing open connections."""

    def __init__(self, source: CertificateSource, defaults: SidecarDefaults) -> None:
        self._certificate_source = source
        self._app = create_app(defaults)
        self._certificate: PemPair | None = None
        self._tls_context = create_server_context()
        self._server = AsgiServer(Limits(idle_timeout=IDLE_TIMEOUT_SECONDS))
        self._tasks = BackgroundTasks()
        self._certificate_loaded = asyncio.Event()

    async def start(self, host: str, port: int) -> int:
        """Wait for a certificate, start listening, and return the bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        self._tasks.start(self._poll_certificate(), "renew the certificate")
        await self._certificate_loaded.wait()
        return await self._server.listen(host, port, self._app, self._tls_context)

    async def close(self) -> None:
        await self._tasks.close()
        await self._server.close(SHUTDOWN_TIMEOUT_SECONDS)

    async def reload_certificate(self) -> None:
        """Load the certificate if it has changed.

        Raises:
            KubernetesApiError: A Kubernetes API request for a self-managed certificate failed.
            OSError: The certificate files are unreadable or invalid.
        """
        pem = await self._certificate_source()
        if pem != self._certificate:
            # Try a throwaway context first: a mismatched pair would leave the live context without a key.
            _load_cert_chain(create_server_context(), pem)
            _load_cert_chain(self._tls_context, pem)
            self._certificate = pem
            logger.info("loaded a new webhook certificate")

    async def _poll_certificate(self) -> None:
        delay, last_error = INITIAL_RETRY_DELAY_SECONDS, ""
        while True:
            try:
                await self.reload_certificate()
                self._certificate_loaded.set()
                delay, last_error = CERTIFICATE_POLL_INTERVAL_SECONDS, ""
            except (KubernetesApiError, OSError) as error:
                if str(error) != last_error:
                    logger.warning("failed to load the webhook certificate: %s; retrying", error)
                last_error = str(error)
            except Exception:
                logger.exception("unexpected error while loading the webhook certificate; retrying")
            await asyncio.sleep(delay)
            delay = min(2 * delay, CERTIFICATE_POLL_INTERVAL_SECONDS)


def _load_cert_chain(context: ssl.SSLContext, pem: PemPair) -> None:
    """Load a PEM pair through temporary files, because `ssl` reads only files. Raises OSError."""
    with TemporaryDirectory(prefix="meshq-") as temp_dir:
        cert, key = Path(temp_dir, "cert"), Path(temp_dir, "key")
        cert.write_bytes(pem.cert)
        key.write_bytes(pem.key)
        try:
            context.load_cert_chain(cert, key, "")
        except ssl.SSLError as error:
            raise OSError(f"invalid PEM certificate or private key: {error}") from error


# --- Entry point ------------------------------------------------------------------------------------------------------


def run(listen: str, port: int, defaults: SidecarDefaults, files: CertificateFiles | None) -> None:
    """Run the webhook until it receives a shutdown signal.

    Args:
        listen: The address to listen on.
        port: The TCP port.
        defaults: Injection options for all pods.
        files: The certificate files, or None to use a self-managed certificate.

    Raises:
        InvalidSettingsError: A setting is invalid, the port cannot be bound, or a self-managed certificate is needed
            outside a cluster.
    """
    errors: list[SettingError] = []
    values = parse_values(get_variables(os.environ, "log_level", "log_format"), errors)
    if errors:
        raise InvalidSettingsError(errors)
    logs.configure_logging(values.get("log_level", "info"), values.get("log_format", ""))
    log_warnings(find_unused_variables(os.environ, "meshq webhook", values))
    uvloop.run(_run(listen, port, defaults, files))


async def _run(host: str, port: int, defaults: SidecarDefaults, files: CertificateFiles | None) -> None:
    async with AsyncExitStack() as stack:
        source = files or await _create_self_managed_certificate(stack)
        webhook = Webhook(source, defaults)
        stack.push_async_callback(webhook.close)
        try:
            bound_port = await webhook.start(host, port)
        except OSError as error:
            raise InvalidSettingsError(
                [SettingError("--port", f"cannot listen on {host} port {port}: {error.strerror or error}")]
            ) from error
        shutdown_event = create_shutdown_event()  # installed late: until now there is nothing to shut down gracefully
        logger.info("webhook listening on %s port %d", host, bound_port)
        await shutdown_event.wait()
        logger.info("stopping the webhook")


async def _create_self_managed_certificate(stack: AsyncExitStack) -> SelfManagedCertificate:
    """Create the source of self-managed certificates, which needs access to the Kubernetes API."""
    from meshq.adapters.kubernetes import SERVICE_ACCOUNT_DIR, KubernetesClient, load_service_account

    try:
        kubernetes_client = KubernetesClient(load_service_account(os.environ))
        stack.push_async_callback(kubernetes_client.close)
        return SelfManagedCertificate(
            kubernetes_client, (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip(), SystemClock()
        )
    except (KubernetesApiError, OSError) as error:
        raise InvalidSettingsError(
            [SettingError("--tls-cert", f"is not set, and meshq cannot manage the certificate itself: {error}")]
        ) from error
