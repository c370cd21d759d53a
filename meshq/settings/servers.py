"""The settings that `meshq control` and `meshq signals` share. They come from the environment."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from meshq.settings.ignored import TLS, log_warnings, unused_variables
from meshq.settings.loader import read_values, unreadable
from meshq.settings.model import BadSettings, SettingFault


@dataclass(frozen=True, slots=True)
class ServerSettings:
    broker_url: str
    registry_url: str
    mesh: str = "default"
    domain: str = "mesh"
    api_token: str = ""
    """The token that operators must send."""
    log_level: str = "info"
    log_format: str = ""


def read(environment: Mapping[str, str], also: list[SettingFault]) -> ServerSettings:
    """Raises BadSettings with `also` and every fault that can be found without a server."""
    faults: list[SettingFault] = []
    urls = variables(environment, "broker_url", "registry_url")
    found = read_values(urls, faults)
    for name, url in urls.items():
        if not url:
            faults.append(SettingFault(f"MESHQ_{name.upper()}", "is required"))
        elif found.get(name) == "embedded:":
            why = "embedded: exists only inside one process; `meshq dev` has its own control API"
            faults.append(SettingFault(f"MESHQ_{name.upper()}", why))
    faults += unreadable(tls_files(environment))
    found |= read_values(variables(environment, "mesh", "domain", "api_token", "log_level", "log_format"), faults)
    faults += also
    if faults:
        raise BadSettings(faults)
    return ServerSettings(**found)


def warn_about_unused(environment: Mapping[str, str], command: str) -> None:
    """Log each `MESHQ_*` variable that has no effect on the server `command`."""
    log_warnings(unused_variables(environment, command, [*TLS, *(field.name for field in fields(ServerSettings))]))


def variables(environment: Mapping[str, str], *names: str) -> dict[str, str | None]:
    """Field of Settings -> the text of its variable."""
    return {name: environment.get(f"MESHQ_{name.upper()}") for name in names}


def tls_files(environment: Mapping[str, str]) -> tuple[Path | None, Path | None, Path | None]:
    """The authority, the certificate and the key for connections to the broker and the registry."""
    ca, cert, key = (environment.get(name) for name in ("MESHQ_TLS_CA", "MESHQ_TLS_CERT", "MESHQ_TLS_KEY"))
    return Path(ca) if ca else None, Path(cert) if cert else None, Path(key) if key else None
