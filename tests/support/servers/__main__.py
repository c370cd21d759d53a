"""Prepare this machine for the tests: `python -m tests.support.servers [REQUIREMENT ...]`.

A requirement is `servers` (RabbitMQ and Redis), `libfaketime`, `libbpf-dev` or the name of a program. As root on Debian,
missing ones are installed. For other users only missing servers are an error: a test that lacks a program is
skipped. With `optional-servers`, so is a test that lacks a server.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.servers import docker, faketime, find, rabbitmq, redis
from tests.support.servers.processes import ServerUnavailableError
from tests.support.servers.requirements import DEBIAN_PACKAGES, LIBBPF_HEADER

SERVERS = (
    ("RabbitMQ", find.RABBITMQ_URL_VARIABLE, docker.RABBITMQ_IMAGE, "rabbitmq-server", rabbitmq.find_installed),
    ("Redis", find.REDIS_URL_VARIABLE, docker.REDIS_IMAGE, "redis-server", redis.find_installed),
)


def main(requirements: list[str]) -> int:
    programs = [name for name in requirements if name not in ("servers", "optional-servers")]
    try:
        packages = _prepare_servers(are_required="servers" in requirements) if programs != requirements else []
    except ServerUnavailableError as error:
        print(f"tests: {error}", file=sys.stderr)
        return 1
    missing = [name for name in programs if not _is_installed(name)]
    if _can_install():
        packages += sorted({DEBIAN_PACKAGES.get(name, name) for name in missing})
    elif missing:
        print(f"tests: {', '.join(missing)} not found; the tests that need them will be skipped", flush=True)
    if packages:
        print(f"tests: installing the Debian packages {' '.join(packages)}", flush=True)
        _install(packages)
    return 0


def _is_installed(name: str) -> bool:
    if name == "libbpf-dev":
        return LIBBPF_HEADER.exists()
    return bool(faketime.find_library() if name == "libfaketime" else shutil.which(name))


def _prepare_servers(*, are_required: bool) -> list[str]:
    """Report the source of each server and pull its image. Returns the Debian packages to install."""
    packages = []
    for name, variable, image, package, installed in SERVERS:
        executable = installed()
        if os.environ.get(variable):
            source = variable
        elif find.should_use_docker(executable):
            try:
                docker.pull(image)
            except ServerUnavailableError as error:
                raise ServerUnavailableError(
                    f"{error}\nSet {find.SERVERS_VARIABLE}=installed to use installed servers instead."
                ) from error
            source = f"the Docker image {image}"
        elif executable:
            source = str(executable)
        elif _can_install():
            packages.append(package)
            source = f"the Debian package {package}"
        elif are_required:
            raise ServerUnavailableError(f"{name} not found: start Docker, install {package}, or set {variable}")
        else:
            print(f"tests: {name} not found; the tests that need it will be skipped", flush=True)
            continue
        print(f"tests: {name} comes from {source}", flush=True)
    return packages


def _can_install() -> bool:
    return os.geteuid() == 0 and shutil.which("apt-get") is not None


def _install(packages: list[str]) -> None:
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    with _no_services():
        subprocess.run(["apt-get", "update", "-qq"], env=env, check=True)
        install = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", *packages]
        subprocess.run(install, env=env, check=True, stdout=subprocess.DEVNULL)


@contextmanager
def _no_services() -> Iterator[None]:
    """Prevent Debian packages from starting their services on installation, because the tests start their own."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():  # the machine has a policy of its own
        yield
        return
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    try:
        yield
    finally:
        policy.unlink()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
