"""The options of `meshq scale manifest`, and their checks."""

import re
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.maps import BadMap
from meshq.core.names import BadName, check_service, parse_major
from meshq.core.scaling.policy import read_policy
from meshq.scaling import GRPC_PORT

SERVER = "meshq-signals"
"""The usual name of the server's Service and service account."""

_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_SERVICE = re.compile(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_ADDRESS = re.compile(r"([a-z0-9.-]{1,253}|\[[0-9a-f:.]+\]):([0-9]{1,5})", re.ASCII)
_KUBERNETES = re.compile(r"v?(1)\.([0-9]{1,3})(\..*)?", re.ASCII)
_URL = re.compile(r"https?://[!#-;=?-~]+", re.ASCII)


class BadPlan(ValueError):
    """An option that is wrong, or contradicts another; the message says why and what to do."""

    def __init__(self, option: str, message: str) -> None:
        super().__init__(message)
        self.option = option


class SignalsService(NamedTuple):
    name: str
    namespace: str


@dataclass(frozen=True, slots=True)
class ManifestPlan:
    """The options of `meshq scale manifest`. Validate them with `check`."""

    service: str
    major: int | None
    """None if the service has one version."""
    namespace: str
    deployment: str
    """Defaults to the service's name."""
    min: int | None
    """None: the lowest number that the scaler supports."""
    max: int
    wait: str | None
    """None for `wait` or `quantile` keeps the value in the service's scaling policy."""
    quantile: float | None
    address: str
    """The gRPC `host:port` of `meshq signals`; defaults to `meshq-signals` in the same namespace."""
    kubernetes: tuple[int, int]
    prometheus: str
    """The URL at which KEDA asks Prometheus instead of meshq."""
    scale_to_zero: bool
    """Whether the cluster has turned on the feature gate HPAScaleToZero."""
    with_apiservice: bool

    @property
    def target(self) -> str:
        return self.deployment or self.service

    @property
    def name(self) -> str:
        return f"meshq-{self.service}" if self.major is None else f"meshq-{self.service}-v{self.major}"

    @property
    def of(self) -> str:
        """The scaled version, for comments."""
        return self.service if self.major is None else f"{self.service}.v{self.major}"

    @property
    def signals(self) -> str:
        return self.address or f"{SERVER}.{self.namespace}:{GRPC_PORT}"

    @property
    def server(self) -> SignalsService:
        """The Service in the address; the usual one if the address names none."""
        first, _, rest = self.signals.rpartition(":")[0].partition(".")
        if _SERVICE.fullmatch(first) is None:
            return SignalsService(SERVER, self.namespace)
        return SignalsService(first, rest.partition(".")[0] or self.namespace)


def check(plan: ManifestPlan) -> None:
    try:
        check_service(plan.service)
    except BadName as error:
        raise BadPlan("SERVICE", str(error)) from error
    for option, name in (("--namespace", plan.namespace), ("--deployment", plan.target)):
        if _LABEL.fullmatch(name) is None:
            raise BadPlan(
                option, f"{name[:80]!r} is not a name in Kubernetes: letters a-z, digits and hyphens, up to 63"
            )
    _check_policy(plan)
    match = _ADDRESS.fullmatch(plan.signals)
    if match is None or not 0 < int(match[2]) < 65536:
        raise BadPlan("--address", f"{plan.address[:80]!r} is not a host and port such as {SERVER}.meshq:{GRPC_PORT}")
    if plan.prometheus and _URL.fullmatch(plan.prometheus) is None:
        raise BadPlan(
            "--prometheus", f"{plan.prometheus[:80]!r} is not a URL such as http://prometheus.monitoring:9090"
        )


def _check_policy(plan: ManifestPlan) -> None:
    given = {"wait": plan.wait, "quantile": plan.quantile, "min": plan.min, "max": plan.max}
    try:
        read_policy({key: value for key, value in given.items() if value is not None})
    except BadMap as error:
        key, message = error.faults[0]
        raise BadPlan(f"--{key}", message) from error


def parse_kubernetes(text: str) -> tuple[int, int]:
    """`1.34`, `v1.34.2` -> (1, 34). Raises BadPlan."""
    match = _KUBERNETES.fullmatch(text.strip())
    if match is None:
        raise BadPlan("--kubernetes", f"{text[:40]!r} is not a version of Kubernetes such as 1.35")
    return int(match[1]), int(match[2])


def parse_version(text: str) -> int:
    try:
        return parse_major(text)
    except BadName as error:
        raise BadPlan("--version", str(error)) from error
