"""What every test may ask for. Servers start when the first test asks, once a session, and are gone with it; see
tests/support/servers/ for where they come from."""

import functools
import gc
import inspect
import os
import random
import signal
import warnings
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import typer.testing
import uvloop
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from xdist.scheduler import LoadFileScheduling

from tests.compat import programs
from tests.support import EXTENDED_MARKS, ROOT
from tests.support.harness import Harness
from tests.support.servers import find, kubernetes, redis_sets, requirements
from tests.support.servers.docker import (
    RABBITMQ_IMAGE,
    SMALL_PLAN_CONFIG,
    is_docker_available,
    rabbitmq_container,
    redis_container,
)
from tests.support.servers.processes import ServerUnavailableError
from tests.support.servers.processes import free_port as find_free_port
from tests.support.servers.rabbitmq import BROKER_CONFIG, Cluster
from tests.support.servers.redis import RedisDatabases, RedisServer
from tests.support.servers.vhosts import mesh_vhost

# Fast is the same examples every time, so that a failure in CI is the change's own; deep looks for new ones.
settings.register_profile(
    "fast",
    max_examples=30,
    deadline=None,
    database=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],  # it measures wall-clock time
)
settings.register_profile("deep", max_examples=10_000, deadline=None)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "fast"))
if settings.default is not None and settings.default.derandomize:
    # Hypothesis also draws from the literals of all imported modules. Those depend on which tests ran before.
    assert callable(providers._get_local_constants)
    providers._get_local_constants = lambda: providers._local_constants

# CliRunner builds the whole command tree for each invocation, which takes longer than most commands.
typer.testing._get_command = functools.cache(typer.testing._get_command)

SHARED_BROKER_NODES = 3 if find.IS_LONG_RUN else 1
"""Of the RabbitMQ that tests share. Those that break nodes have three of their own."""

NO_DOCKER_MESSAGE = "no Docker engine answers"


def _should_skip_docker() -> bool:
    """Whether tests in containers are left out: never in CI, where they fail instead."""
    return find.IS_LONG_RUN and not os.environ.get("CI") and not is_docker_available()


def _missing_kubernetes_tools() -> list[str]:
    """The programs for want of which tests with a Kubernetes API server are left out: never in CI, where they fail instead."""
    return [] if os.environ.get("CI") else kubernetes.list_missing_executables()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-rabbitmq", action="store_true", help="start one for all processes of -n, not one for each")


def _close_and_then_warn(loop: uvloop.Loop) -> None:
    """uvloop warns of each transport that a test left open, and then closes it. A warning that raises would skip the
    closing, and `close` would wait for ever."""
    with warnings.catch_warnings(record=True, action="always") as left_open:
        super(uvloop.Loop, loop).close()
    for warning in left_open:
        warnings.warn(warning.message, stacklevel=2)


def pytest_configure() -> None:
    uvloop.Loop.close = _close_and_then_warn
    # A CI that cancels a run sends SIGTERM: end as with Ctrl-C, so that the servers and their data go.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A shell's background jobs ignore SIGINT, and so would every program that the tests start and end with it.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_report_header() -> list[str]:
    lines = (
        [f"containers: {NO_DOCKER_MESSAGE}, so the tests marked `docker` are left out"] if _should_skip_docker() else []
    )
    if find.IS_LONG_RUN and (missing := _missing_kubernetes_tools()):
        lines.append(
            f"no {', '.join(missing)}, so the tests marked `kubernetes` are left out: `make need-kubernetes` brings them"
        )
    if find.IS_LONG_RUN and (missing := programs.list_missing_tools()):
        lines.append(f"not here, so apps and clients of theirs are left out: {', '.join(missing)}")
    return lines


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """The 10,000 tests and their modules stay to the end. The garbage collector would look at them again and again."""
    gc.disable()
    try:
        _precompile_worker_share(session.config)
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000)  # as in the sidecar
        gc.enable()


def _precompile_worker_share(config: pytest.Config) -> None:
    """Each process of -n collects all files in the same order. In a fresh clone all of them would rewrite the asserts
    of the same file at the same time, so each begins with a share of its own, and finds the others in the cache."""
    if not (worker := getattr(config, "workerinput", None)) or not config.getoption("one_rabbitmq"):
        return
    files = sorted((ROOT / "tests").rglob("test_*.py"))
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # the collection reports it
            import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    excluded_marks = set() if find.IS_LONG_RUN else set(EXTENDED_MARKS)
    if _should_skip_docker():
        excluded_marks.add("docker")
    if _missing_kubernetes_tools():
        excluded_marks.add("kubernetes")
    deselected = [item for item in items if excluded_marks.intersection(mark.name for mark in item.iter_markers())]
    if deselected:
        config.hook.pytest_deselected(items=deselected)
        deselected_set = set(deselected)
        items[:] = [item for item in items if item not in deselected_set]
    if hasattr(config, "workerinput") and not find.IS_LONG_RUN:  # a process of -n
        _interleave_test_suites(items)


def _interleave_test_suites(items: list[pytest.Item]) -> None:
    """Contract tests mostly wait for servers, and others compute. Side by side they keep the processors busy."""
    position: dict[Path, float] = {}
    for folder, folder_files in groupby(
        dict.fromkeys(item.path for item in items), lambda file: file.relative_to(ROOT).parts[1]
    ):
        files = list(folder_files)
        share = 1.0 if folder == "unit" else 0.4  # short files come last, so that all processes end together
        position |= {file: share * number / len(files) for number, file in enumerate(files)}
    items.sort(key=lambda item: position[item.path])


class _FileScheduler(LoadFileScheduling):
    """One process of -n runs all files about Kubernetes, so that one API server is started."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return "kubernetes" if "kube" in file and file.startswith(("tests/contract", "tests/e2e")) else file


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadFileScheduling | None:
    return _FileScheduler(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_runtest_setup(item: pytest.Item) -> None:
    random.seed(0)  # for meshq's jitter and weighted choices
    if item.get_closest_marker("docker") and not is_docker_available():
        raise ServerUnavailableError(f"{NO_DOCKER_MESSAGE}: start one, so that the tests marked `docker` can run")
    if item.get_closest_marker("needs_linux"):
        requirements.require_linux()
    if item.get_closest_marker("needs_root"):
        requirements.require_root()
    for mark in item.iter_markers("needs_program"):
        for name in mark.args:
            requirements.require_program(name)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a test as skipped if it, or one of its fixtures, raised MissingRequirementError."""
    report = yield
    if call.excinfo and call.excinfo.errisinstance(requirements.MissingRequirementError) and requirements.can_skip():
        report.outcome = "skipped"
        report.longrepr = (str(item.path), (item.location[1] or 0) + 1, f"Skipped: {call.excinfo.value}")
    return report


# --- the harness ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def harness(request: pytest.FixtureRequest) -> Iterator[Harness]:
    """A mesh in virtual time for an `async def` test.

    To run a test on a real broker, parametrise this fixture indirectly with the name of a RabbitMQ fixture.
    """
    broker = getattr(request, "param", "embedded")
    if broker == "embedded":
        yield Harness()
        return
    cluster: Cluster = request.getfixturevalue(broker)
    with mesh_vhost(request, cluster) as vhost:
        yield Harness(cluster, vhost)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test on the event loop of its harness."""
    harness = pyfuncitem.funcargs.get("harness")
    if not isinstance(harness, Harness) or not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    harness.run(lambda: pyfuncitem.obj(**arguments))
    return True


# --- the servers ------------------------------------------------------------------------------------------------------------


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config) -> None:
    if not config.getoption("one_rabbitmq"):
        return
    stack = ExitStack()
    config.add_cleanup(stack.close)
    with suppress(ServerUnavailableError):  # a test that needs it says what to do
        cluster = stack.enter_context(find.any_rabbitmq(SHARED_BROKER_NODES))
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in find.cluster_environment(cluster).items():
            environment.setenv(name, value)


@pytest.fixture(scope="session")
def rabbitmq() -> Iterator[Cluster]:
    """The RabbitMQ of all tests. Those that break nodes take `fault_cluster`."""
    with find.any_rabbitmq(SHARED_BROKER_NODES) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def own_cluster() -> Iterator[Cluster]:
    """Three nodes of one file, for `fault_cluster`."""
    with find.dedicated_rabbitmq() as cluster:
        yield cluster


@pytest.fixture
def fault_cluster(own_cluster: Cluster) -> Iterator[Cluster]:
    """Three nodes that the test may kill, stop and pause; healthy again before the next test."""
    yield own_cluster
    own_cluster.restore()


@pytest.fixture
def vhost(request: pytest.FixtureRequest) -> Iterator[str]:
    """The name of a new, empty virtual host of this test alone, on its `fault_cluster` if it has one."""
    injects_faults = "fault_cluster" in request.fixturenames
    cluster: Cluster = request.getfixturevalue("fault_cluster" if injects_faults else "rabbitmq")
    name = cluster.new_vhost()
    yield name
    cluster.delete_vhost(name)


@pytest.fixture
def broker_url(rabbitmq: Cluster, vhost: str) -> str:
    """All nodes, in a virtual host of this test alone."""
    return rabbitmq.url(vhost)


@pytest.fixture(scope="session")
def _session_redis() -> Iterator[RedisServer]:
    with find.dedicated_redis() as server:
        yield server


@pytest.fixture(scope="module")
def redis_server(request: pytest.FixtureRequest) -> Iterator[RedisDatabases]:
    """A Redis that no other worker uses while this file runs. Tests that break it take `fault_redis`."""
    if os.environ.get(find.REDIS_URL_VARIABLE):
        with find.any_redis() as server:
            yield server
    else:
        yield request.getfixturevalue("_session_redis")


@pytest.fixture
def redis_url(redis_server: RedisDatabases) -> Iterator[str]:
    """An empty Redis database of this test alone."""
    url = redis_server.new_database()
    yield url
    redis_server.release_database(url)


@pytest.fixture
def fault_redis() -> Iterator[RedisServer]:
    """A Redis of this test alone, to kill, stop and start."""
    with find.dedicated_redis() as server:
        yield server


@pytest.fixture(scope="session")
def redis_cluster() -> Iterator[redis_sets.RedisCluster]:
    """A Redis Cluster of three masters."""
    with redis_sets.redis_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def redis_sentinel() -> Iterator[redis_sets.SentinelDeployment]:
    """A Redis master, a replica and three Sentinels. Tests that break them take `fault_sentinel`."""
    with redis_sets.redis_sentinel() as sentinel:
        yield sentinel


@pytest.fixture
def fault_sentinel() -> Iterator[redis_sets.SentinelDeployment]:
    """The same, of this test alone."""
    with redis_sets.redis_sentinel() as sentinel:
        yield sentinel


@pytest.fixture(scope="session")
def kube() -> Iterator[kubernetes.KubernetesCluster]:
    """A Kubernetes API server, for tests marked `kubernetes`."""
    with kubernetes.running_cluster() as cluster:
        yield cluster


@pytest.fixture
def free_port() -> int:
    """A port on the loopback address that nothing listens on."""
    return find_free_port()


# --- other versions of them, in containers -----------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def rabbitmq4() -> Iterator[Cluster]:
    """RabbitMQ 4, one node in a container, with the limits of a small managed one; for tests marked `docker`."""
    with rabbitmq_container(RABBITMQ_IMAGE, SMALL_PLAN_CONFIG) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def rabbitmq3() -> Iterator[Cluster]:
    """RabbitMQ 3, one node in a container; for tests marked `docker`."""
    with rabbitmq_container("rabbitmq:3-management", BROKER_CONFIG / "rabbitmq.conf") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def redis8() -> Iterator[RedisDatabases]:
    """Redis 8 in a container; for tests marked `docker`."""
    with redis_container() as server:
        yield server
