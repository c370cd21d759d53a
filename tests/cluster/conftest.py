"""Safety checks, clean-up and reports of the cluster tests."""

import os
import shutil
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack

import pytest

pytest.register_assert_rewrite("tests.cluster.installations", "tests.cluster.workloads")

from tests.cluster import installations
from tests.cluster.commands import execute


def _confirm(context: str, config: pytest.Config) -> bool:
    confirmed = os.environ.get("CONTEXT")
    if not confirmed:
        capture = config.pluginmanager.getplugin("capturemanager")
        assert capture
        capture.suspend_global_capture(in_=True)
        if sys.stdin.isatty():
            confirmed = input(f"\nThese tests drain and stop the nodes of {context!r}. Type its name to continue: ")
        capture.resume_global_capture()
    return confirmed == context


@pytest.fixture(scope="session", autouse=True)
def _disposable_cluster(pytestconfig: pytest.Config) -> Iterator[None]:
    """Refuse a cluster that may be in use, and clean up at the end unless KEEP is set."""

    def refuse(reason: str) -> None:
        pytest.exit(reason, pytest.ExitCode.USAGE_ERROR)

    if missing := [program for program in ("kubectl", "helm", "docker") if not shutil.which(program)]:
        refuse(f"{', '.join(missing)} must be on the PATH")
    if not (os.environ.get("LOAD_IMAGES") or os.environ.get("IMAGE_REPOSITORY")):
        refuse('the cluster needs the images: set LOAD_IMAGES (such as "kind load docker-image") or IMAGE_REPOSITORY')
    if not (context := execute(("kubectl", "config", "current-context")).stdout.strip()):
        refuse("kubectl has no current context: set KUBECONFIG")
    if not _confirm(context, pytestconfig):
        refuse(f"these tests drain and stop nodes. If the cluster {context!r} is disposable, set CONTEXT={context}")
    if foreign := installations.list_foreign_objects():
        refuse(f"the tests would delete objects that they did not create: {', '.join(foreign)}. Use an empty cluster")
    if (nodes := len(installations.list_schedulable_nodes())) < installations.BROKER_NODES:
        refuse(f"the tests need {installations.BROKER_NODES} ready nodes without taints, but {context!r} has {nodes}")
    keep = bool(os.environ.get("KEEP"))
    if not keep:
        installations.reset()
    yield
    if not keep:
        installations.reset()


@pytest.fixture
def undo() -> Iterator[ExitStack]:
    """Restores what a test changed. Unlike a `finally` block, it runs after the diagnostics are collected."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def report(record_property: Callable[[str, object], None]) -> Callable[[object], None]:
    """Adds a measurement to the summary at the end of the run."""
    return lambda measurement: record_property("measurement", str(measurement))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    result = yield
    if result.failed and call.excinfo and not call.excinfo.errisinstance(pytest.fail.Exception):
        result.sections.extend(installations.describe_cluster())
    return result


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    lines = [
        f"{result.head_line}: {value}"
        for outcome in ("passed", "failed")
        for result in terminalreporter.stats.get(outcome, ())
        for _, value in result.user_properties
    ]
    if lines:
        terminalreporter.section("measurements")
        terminalreporter.line("\n".join(lines))
