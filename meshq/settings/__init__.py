"""The sidecar's settings.

`load` reads them from the environment (`MESHQ_*`) and from the YAML file that `MESHQ_CONFIG` names. Both use the same
names: `MESHQ_APP_PORT` is `appPort` in YAML. The environment wins over the file."""

import secrets
import socket
from base64 import b32encode
from dataclasses import replace

from meshq.core import names
from meshq.settings.loader import load
from meshq.settings.model import USUAL_DNS_PORT, BadSettings, SettingFault, Settings, noting

__all__ = [
    "EXIT_BAD_SETTINGS",
    "USUAL_DNS_PORT",
    "BadSettings",
    "SettingFault",
    "Settings",
    "load",
    "noting",
    "with_instance",
]

EXIT_BAD_SETTINGS = 64


def with_instance(settings: Settings) -> Settings:
    """The settings with a workload and an instance id. By default both come from the host name; the id also gets six
    random characters."""
    host, random = socket.gethostname(), b32encode(secrets.token_bytes(5)).decode()
    workload = settings.workload or names.workload_of(settings.instance or host)
    return replace(settings, workload=workload, instance=settings.instance or names.instance_id(host, random))
