"""How each setting is written, which values are valid, and how the environment and the settings file are read."""

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote, urlsplit

from meshq.core import names
from meshq.core.names import Version, parse_event
from meshq.core.registry.route_policy_codec import parse_retry
from meshq.core.selectors import Address, parse_address
from meshq.core.subscriptions.parser import parse_list
from meshq.core.traffic.sinks import parse_sinks, parse_workers
from meshq.core.units import parse_duration_ms, parse_size, show_duration_ms
from meshq.core.validation import read_each
from meshq.settings.model import BadSettings, SettingFault, Settings

MAX_APP_TIMEOUT = 20 * 60.0
"""RabbitMQ takes a message back from a consumer after 30 min. This leaves time to settle it."""

BROKER_SCHEMES = ("amqp", "amqps", "embedded")
REGISTRY_SCHEMES = (
    *("redis", "redis+sentinel", "redis+cluster"),
    *("rediss", "rediss+sentinel", "rediss+cluster"),
    "embedded",
)


Item = TypeVar("Item")


class SettingRule(NamedTuple):
    kind: str
    """For docs/settings.md."""
    read: Callable[[Any], Any]
    """Parses a string, or a value from YAML. Raises ValueError, which says what to give instead."""


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("give text")  # noqa: TRY004 - as for wrong text
    return value


def _matching(pattern: str, meaning: str) -> SettingRule:
    def read(value: Any) -> str:
        if not re.fullmatch(pattern, _text(value), re.ASCII):
            raise ValueError(f"give {meaning}")
        return str(value)

    return SettingRule("text", read)


def _one_of(*choices: str) -> SettingRule:
    def read(value: Any) -> str:
        if value not in choices:
            raise ValueError(f"give one of {', '.join(choices)}")
        return str(value)

    return SettingRule(", ".join(f"`{choice}`" for choice in choices), read)


def _flag(value: Any) -> bool:
    text = str(value).lower()
    if text not in ("0", "false", "no", "off", "1", "true", "yes", "on"):
        raise ValueError("give 0 or 1")
    return text in ("1", "true", "yes", "on")


def _number(least: int, most: int) -> Callable[[Any], int]:
    def read(value: Any) -> int:
        text = str(value).strip()
        if not re.fullmatch(r"\d{1,9}", text, re.ASCII) or not least <= int(text) <= most:
            raise ValueError(f"{text[:40]!r} is not a whole number from {least} to {most}")
        return int(text)

    return read


def _duration(most: float = math.inf) -> SettingRule:
    bound = f" up to {show_duration_ms(round(most * 1000))}" if most < math.inf else ""

    def read(value: Any) -> float:
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        seconds = float(value) if is_number else parse_duration_ms(str(value)) / 1000
        if not 0 < seconds <= most or seconds == math.inf:
            raise ValueError(f"give a duration above 0{bound and ','}{bound}")
        return seconds

    return SettingRule("duration" + bound, read)


def _size(least: str = "", most: str = "") -> SettingRule:
    bounds = (f" from {least}" if least else "") + (f" up to {most}" if most else "")
    smallest, largest = parse_size(least) if least else 1, parse_size(most) if most else math.inf

    def read(value: Any) -> int:
        size = parse_size(str(value))
        if not smallest <= size <= largest:
            raise ValueError(f"give a size{bounds or ' above 0'}")
        return size

    return SettingRule("size" + bounds, read)


def _url(schemes: tuple[str, ...], example: str) -> SettingRule:
    def read(value: Any) -> str:
        url = _text(value)
        if url.rstrip("/") == "embedded:" or url == "embedded":
            return "embedded:"
        # The message does not repeat the value, which may hold a password.
        try:
            parts = urlsplit(url)
        except ValueError:
            raise ValueError(f"not a URL; give one such as {example}, or embedded:") from None
        if parts.scheme not in schemes or not parts.netloc:
            raise ValueError(f"give a URL such as {example}, or embedded:")
        return url

    return SettingRule("text", read)


def _list(parse: Callable[[str], Item], example: str) -> Callable[[Any], tuple[Item, ...]]:
    """Reads comma-separated text, or a YAML list. The error names every wrong item."""

    def read(value: Any) -> tuple[Item, ...]:
        items = value.split(",") if isinstance(value, str) else [value] if isinstance(value, int) else value
        if not isinstance(items, list | tuple):
            raise ValueError(f"give {example}")  # noqa: TRY004 - as for wrong text
        return read_each((text for item in items if (text := str(item).strip())), parse)

    return read


def _majors(value: Any) -> tuple[int, ...]:
    return tuple(sorted(set(_list(names.parse_major, "majors such as 1,2")(value))))


def _address(text: str) -> Address:
    """Also accepts a space after a comma, as in `orders@>=2, <3`."""
    return parse_address(re.sub(r",\s+", ",", text.strip()))


def _addresses(value: Any) -> tuple[Address, ...]:
    """Reads `orders@^2,billing` or a list of addresses. A service begins with a letter, so `orders@>=2,<3` is one
    address."""
    items = re.split(r",(?!\s*[^A-Za-z\s,])", value) if isinstance(value, str) else value
    found = _list(_address, "services such as orders@^2,billing")(items)
    return tuple(dict.fromkeys(found))


def _intercepts(value: Any) -> dict[int, Address]:
    """`8081=billing@1,8082=orders` or {8081: billing@1} -> {port: Address}. `8081=orders@>=2,<3` is one port: the next
    item begins with a number."""
    if isinstance(value, str):
        items = re.split(r",(?!\s*[^\d\s,])", value)
        pairs = [item.partition("=")[::2] for item in items if item.strip()]
    elif isinstance(value, Mapping):
        pairs = [(str(port), str(address)) for port, address in value.items()]
    else:
        raise ValueError("give ports and addresses such as 8081=billing@1")  # noqa: TRY004 - as for wrong text
    found: dict[int, Address] = {}
    for text, address in pairs:
        port = _PORT(text)
        if port in found:
            raise ValueError(f"port {port} is named twice")
        found[port] = _address(address)
    return found


def _host(text: str) -> str:
    """Lower-cased and without brackets, because it is compared with the hosts of URLs."""
    v6 = r"[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*"
    if not re.fullmatch(rf"([A-Za-z0-9._-]{{1,255}}|{v6}|\[{v6}\])(:\d{{1,5}})?", text, re.ASCII):
        raise ValueError(f"{text[:40]!r} is not a host such as example.com or api.example.com:8080")
    return text.lower().replace("[", "").replace("]", "")


_PORT = _number(1, 65535)
_PORT_OR_ANY = SettingRule("port", _number(0, 65535))
_PATH = SettingRule("path", lambda value: Path(_text(value)))
_FLAG = SettingRule("`0` or `1`", _flag)

RULES = {
    "service": SettingRule("text", lambda value: names.check_service(_text(value))),
    "service_version": SettingRule("version", lambda value: names.parse_version(str(value))),
    "broker_url": _url(BROKER_SCHEMES, "amqp://user:password@host1,host2,host3/vhost"),
    "registry_url": _url(REGISTRY_SCHEMES, "redis://host:6379/0"),
    "serves": SettingRule("list of numbers", _majors),
    "app_port": SettingRule("port", _PORT),
    "app_health": _matching(r'/[!"$-~]*', "a path such as /healthz"),
    "app_host": _matching(r"[A-Za-z0-9._\[\]:-]{0,255}", "a host such as shop.example or shop.example:8000"),
    "app_concurrency": SettingRule("number from 1 to 10000", _number(1, 10_000)),
    "app_timeout": _duration(MAX_APP_TIMEOUT),
    "mesh": _matching(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?", "at most 40 lower-case letters, digits and hyphens"),
    "port": _PORT_OR_ANY,
    "admin_port": _PORT_OR_ANY,
    "dns_port": _PORT_OR_ANY,
    "intercept": SettingRule("map of port to service", _intercepts),
    "host_ports": SettingRule("list of ports", _list(_PORT, "ports such as 80,8080")),
    "passthrough": SettingRule("list", _list(_host, "hosts such as example.com,api.example.com:8080")),
    "origins": _one_of("any", "local"),
    "domain": _matching(r"[a-z]([a-z0-9-]{0,30}[a-z0-9])?", "one label of lower-case letters, digits and hyphens"),
    "dns_capture": _FLAG,
    "subscribe": SettingRule("list of subscriptions", parse_list),
    "publish": SettingRule("list of events and exchanges", parse_sinks),
    "call": SettingRule("list of services and queues", parse_workers),
    "ordered": _FLAG,
    "durable": _FLAG,
    "max_body": _size(most="15 MiB"),
    "max_header": _size(most="120 KiB"),
    "max_memory": _size(least="16 MiB"),
    "retry": SettingRule("attempts and delays", parse_retry),
    "instance": SettingRule("text", lambda value: names.clean_instance(_text(value))),
    "workload": _matching(r"[A-Za-z0-9._/-]{0,253}", "the name of a Deployment"),
    "wait_for": SettingRule("list of services", _addresses),
    "log_events": SettingRule("list of events", _list(parse_event, "events such as payments.settled,orders.placed@2")),
    "tls_ca": _PATH,
    "tls_cert": _PATH,
    "tls_key": _PATH,
    "ack": _one_of("confirm", "spool"),
    "spool_dir": _PATH,
    "spool_limit": _size(),
    "drain_timeout": _duration(),
    "api_token": SettingRule("text", _text),
    "app_token": _matching(r"[!-~]*", "printable ASCII without spaces"),
    "access_log": _FLAG,
    "log_level": _one_of("debug", "info", "warning", "error"),
    "log_format": _one_of("json", "text"),
}
"""Field of Settings -> the rule for its value."""


def variable_of(name: str) -> str:
    """The environment variable for a field of Settings."""
    return f"MESHQ_{name.upper()}"


VARIABLES = {variable_of(name): name for name in RULES}
"""Environment variable -> field of Settings."""
_SECRET = {"api_token", "app_token", "broker_url", "registry_url"}
_SERVICE_LINK = re.compile(r"_SERVICE_HOST=|_SERVICE_PORT(_[^=]*)?=|_PORT_\d+_(TCP|UDP|SCTP)|_PORT=(tcp|udp|sctp)://")
"""Kubernetes gives every pod variables for each Service. If a Service's name begins with meshq, they look like
settings: `meshq` gives MESHQ_PORT, `meshq-app` gives MESHQ_APP_PORT. Their values are addresses."""


OTHERS = {
    "MESHQ_CONFIG",
    "MESHQ_URL",
    "MESHQ_TOKEN",
    "MESHQ_HEALTH_TIMEOUT",
    "MESHQ_CONTROL_URL",
    "MESHQ_SIGNALS_URL",
    "MESHQ_API_READ_TOKEN",
    "MESHQ_CONTROL_SECRET",
    "MESHQ_MANAGEMENT_URL",
    "MESHQ_PROMETHEUS_URLS",
    "MESHQ_SIGNALS_DIRECT",
    "MESHQ_SIGNALS_CERT",
    "MESHQ_SIGNALS_KEY",
    "MESHQ_SIGNALS_CLIENT_CA",
    "MESHQ_SIGNALS_SERVICE",
}
"""Variables that other programs of meshq read."""


def meshq_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """The `MESHQ_*` variables, without Kubernetes service links and those that configure meshq's own test suite."""
    return {
        variable: text
        for variable, text in environment.items()
        if variable.startswith("MESHQ_")
        and not variable.startswith("MESHQ_TEST_")
        and not _SERVICE_LINK.search(f"{variable}={text}")
    }


def load(environment: Mapping[str, str], **defaults: str) -> Settings:
    """Settings from `environment` and the YAML file that its MESHQ_CONFIG names. `defaults` apply to the fields that
    neither sets. Raises BadSettings with every fault."""
    faults: list[SettingFault] = []
    given: dict[str, Any] = {}
    config = environment.get("MESHQ_CONFIG")
    if config:
        in_file = read_yaml(Path(config), faults)
        given = {name: in_file.pop(camel_case(name), None) for name in RULES}
        faults += [SettingFault(key, "no such setting") for key in in_file]
    for variable, text in meshq_variables(environment).items():
        if variable in VARIABLES:
            if text != "":
                given[VARIABLES[variable]] = text
        elif variable not in OTHERS and (close := closest_variable(variable, VARIABLES)):
            faults.append(SettingFault(variable, f"no such setting; did you mean {close}?"))
    given |= {name: value for name, value in defaults.items() if not given.get(name)}
    faults += [SettingFault(_shown(name, bool(config)), "is required") for name in _STAND_IN if not given.get(name)]
    settings = Settings(**_STAND_IN | read_values(given, faults, bool(config)))
    faults += conflicts(settings)
    if faults:
        raise BadSettings(faults)
    return settings


_STAND_IN: dict[str, Any] = {
    "service": "x",
    "service_version": Version(0, 0, 0),
    "broker_url": "embedded:",
    "registry_url": "embedded:",
}
"""Placeholders for required settings that are missing or wrong, so that conflicts among the others are found too."""


def read_values(given: Mapping[str, Any], faults: list[SettingFault], from_file: bool = False) -> dict[str, Any]:
    """Field of Settings -> its value. Missing and wrong settings are left out."""
    found = {}
    for name, value in given.items():
        if value is None or value == "":  # manifests write "not set" this way
            continue
        try:
            found[name] = RULES[name].read(value)
        except ValueError as error:
            said = str(error)
            told = name in _SECRET or repr(value) in said
            faults.append(
                SettingFault(_shown(name, from_file), said if told else f"{said} (given: {str(value)[:80]!r})")
            )
    return found


def _shown(name: str, from_file: bool) -> str:
    variable = variable_of(name)
    return f"{variable} ({camel_case(name)} in the file)" if from_file else variable


def camel_case(name: str) -> str:
    return re.sub("_(.)", lambda match: match[1].upper(), name)


def conflicts(settings: Settings) -> list[SettingFault]:
    """Conflicts between settings that are each valid."""
    faults = []
    if settings.tls_key is not None and settings.tls_cert is None:
        faults.append(SettingFault("MESHQ_TLS_KEY", "needs MESHQ_TLS_CERT: a client certificate is both"))
    faults += unreadable((settings.tls_ca, settings.tls_cert, settings.tls_key))
    faults += [
        SettingFault("MESHQ_WAIT_FOR", f"{address} is this service itself: it would wait for ever")
        for address in settings.wait_for
        if address.service == settings.service
        and (address.selector is None or address.selector.admits(settings.service_version))
    ]
    ports = (settings.port, settings.admin_port, settings.dns_port, *settings.intercept, *settings.host_ports)
    taken = [port for port in ports if port]
    faults += [
        SettingFault(
            "MESHQ_PORT",
            f"port {port} is used twice among MESHQ_PORT, MESHQ_ADMIN_PORT, MESHQ_DNS_PORT, MESHQ_INTERCEPT and MESHQ_HOST_PORTS",
        )
        for port in sorted({port for port in taken if taken.count(port) > 1})
    ]
    needing = {
        "MESHQ_ORDERED": settings.ordered,
        "MESHQ_SUBSCRIBE": settings.subscribe,
        "MESHQ_SPOOL_DIR": settings.spool_dir,
    }
    if not settings.durable:
        faults += [SettingFault(name, "needs MESHQ_DURABLE=1") for name, given in needing.items() if given]
    if settings.app_port is not None and settings.app_port in taken:
        faults.append(SettingFault("MESHQ_APP_PORT", f"port {settings.app_port} is also a port of the sidecar"))
    return faults


def unreadable(files: tuple[Path | None, Path | None, Path | None]) -> list[SettingFault]:
    """`files` are the TLS authority, the certificate and the key."""
    variables = ("MESHQ_TLS_CA", "MESHQ_TLS_CERT", "MESHQ_TLS_KEY")
    return [
        SettingFault(variable, f"{file} cannot be read")
        for variable, file in zip(variables, files, strict=True)
        if file is not None and not os.access(file, os.R_OK)
    ]


def read_yaml(path: Path, faults: list[SettingFault]) -> dict[str, Any]:
    from ruamel.yaml import YAML  # only users with a file pay for the parser
    from ruamel.yaml.error import YAMLError

    try:
        values = YAML(typ="safe", pure=True).load(path.read_text())
    except OSError as error:
        faults.append(SettingFault("MESHQ_CONFIG", f"{path} cannot be read: {error.strerror}"))
    except (YAMLError, ValueError, RecursionError) as error:  # ValueError: not UTF-8, or an impossible date
        mark = getattr(error, "problem_mark", None)  # the error's own text quotes the file, which may hold a password
        where = f", line {mark.line + 1}: {getattr(error, 'problem', None)}" if mark is not None else ""
        faults.append(SettingFault("MESHQ_CONFIG", f"{path} is not YAML{where}"))
    else:
        if isinstance(values, dict):
            return {str(key): value for key, value in values.items()}
        if values is not None:
            faults.append(SettingFault("MESHQ_CONFIG", f"{path} has no map of settings at its top"))
    return {}


def closest_variable(variable: str, known: Iterable[str], cutoff: float = 0.8) -> str:
    """The known variable that `variable` is, or probably misspells; "" if none has a similarity of `cutoff` (0 to 1)."""
    from difflib import get_close_matches  # only a misspelt setting pays for this import

    return next(iter(get_close_matches(variable, list(known), n=1, cutoff=cutoff)), "")


def renewed(environment: Mapping[str, str], variable: str, setting: str) -> Callable[[], str] | None:
    """Follows the password in the URL `setting` of the file that MESHQ_CONFIG names: Kubernetes rewrites that file when
    a Secret changes. The result gives the password for the next connection. None if there is no file, or `variable`
    overrides it: then the password cannot change."""
    file = environment.get("MESHQ_CONFIG")
    if not file or environment.get(variable):
        return None
    known = ""

    def now() -> str:
        nonlocal known
        # The file may be missing for a moment while it is replaced.
        known = _password(str(read_yaml(Path(file), []).get(setting, ""))) or known
        return known

    return now


def _password(url: str) -> str:
    try:
        return unquote(urlsplit(url).netloc.rpartition("@")[0].partition(":")[2])
    except ValueError:
        return ""
