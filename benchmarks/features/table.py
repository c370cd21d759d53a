"""The cases of the feature benchmark. The first case of each group is the baseline of the others."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from benchmarks.features import operations as ops
from benchmarks.features.apps import FILTER

MB = 1_000_000
SMALL = "small"
"""The baseline of a group that compares two sizes."""
TYPER_PROGRAM = "import http.client, json, typer\ndef main(count: int = 1): pass\ntyper.run(main)"
YAML_PROGRAM = "import sys, yaml; yaml.dump_all(yaml.load_all(sys.stdin, yaml.CSafeLoader), Dumper=yaml.CSafeDumper)"


class Feature(NamedTuple):
    label: str
    operation: Callable[[ops.Clients], ops.Operation]
    needs: str | None
    """The SDK attribute, such as `Context.emit`, without which a revision lacks the feature. None if meshq is not used."""


class Group(NamedTuple):
    title: str
    features: Mapping[str, Feature]
    concurrency: int = 1
    runs_once: bool = False
    """Whether an operation is long enough to be timed once, without a warm-up."""


def _feature(
    label: str, operation: Callable[..., ops.Operation], *, needs: str | None = "Mesh", **options: Any
) -> Feature:
    return Feature(label, partial(operation, **options), needs)


def _plain(label: str, operation: Callable[..., ops.Operation], **options: Any) -> Feature:
    return _feature(label, operation, needs=None, **options)


def _cli(command: str, **options: Any) -> Feature:
    return _feature(f"`meshq {command}`", ops.python, arguments=("-m", "meshq", *command.split()), **options)


def _import(statement: str) -> Feature:
    return _feature(f"`{statement}`", ops.python, arguments=("-c", statement))


def _build_calls(size: int = 0) -> dict[str, Feature]:
    return {
        "direct": _plain("Directly to the FastAPI app", ops.http_call, via="direct", size=size),
        "http": _feature("HTTP", ops.http_call, via="sidecar", size=size),
        "key": _feature(
            "HTTP, with an idempotency key", ops.http_call, via="sidecar", size=size, **{"Idempotency-Key": "{unique}"}
        ),
        "gateway": _feature("Gateway", ops.http_call, via="gateway", size=size),
        "mesh": _feature("`Mesh`", ops.call, size=size),
        "sync": _feature("`SyncMesh`", ops.blocking, method="call", size=size),
        "service": _feature("`Mesh` to a `Service`", ops.call, service="sdk", size=size),
    }


def _build_sizes(title: str, unit: str, small: int, build: Callable[[str, int], Feature], **options: Any) -> Group:
    sizes = {SMALL: small, "large": 10 * small}
    return Group(title, {name: build(f"{size:,} {unit}", size) for name, size in sizes.items()}, **options)


def _build_inject(count: int) -> Group:
    features = {
        "yaml": _plain("PyYAML loads and dumps it", ops.python, arguments=("-c", YAML_PROGRAM), deployments=count),
        "inject": _cli("inject -", deployments=count),
    }
    return Group(f"A manifest with {count} Deployment{'s' * (count > 1)}", features, runs_once=True)


_JOB_INTERFACES = {
    "http": _feature("HTTP", ops.http_job, via="sidecar"),
    "held": _feature("HTTP, in one request", ops.http_call, via="sidecar", Prefer=f"respond-async, {ops.WAIT}"),
    "gateway": _feature("Gateway", ops.http_job, via="gateway", path="/jobs/echo"),
    "mesh": _feature("`Mesh`", ops.job, service="web"),
    "sync": _feature("`SyncMesh`", ops.blocking, method="send"),
    "service": _feature("`Mesh` to a `Service`", ops.job),
}
_events = partial(_feature, operation=ops.events, count=500)
_delayed = partial(_feature, operation=ops.delayed_jobs, count=200)

GROUPS = {
    "call": Group("One call at a time", _build_calls()),
    "calls": Group("32 concurrent calls", _build_calls(), ops.CONCURRENCY),
    "large-call": Group("A call with 1 MB each way", {n: f for n, f in _build_calls(MB).items() if n != "key"}),
    "tokens": Group(
        "A response with 1,000 server-sent events",
        {
            "direct": _plain("Directly from the FastAPI app", ops.http_tokens, via="direct", count=1000),
            "http": _feature("HTTP", ops.http_tokens, via="sidecar", count=1000),
            "gateway": _feature("Gateway", ops.http_tokens, via="gateway", count=1000),
            "mesh": _feature("`Mesh`", ops.tokens, service="web", count=1000),
            "service": _feature("`Mesh` from a `Service`", ops.tokens, service="sdk", count=1000),
            "output": _feature("A job's output", ops.output, count=1000, needs="Context.emit"),
        },
    ),
    "websocket": Group(
        "A WebSocket message and its reply",
        {
            "direct": _plain("Directly to the FastAPI app", ops.websocket, via="direct"),
            "http": _feature("HTTP", ops.websocket, via="sidecar"),
            "gateway": _feature("Gateway", ops.websocket, via="gateway"),
        },
    ),
    "job": Group("One job at a time, to its result", _JOB_INTERFACES),
    "jobs": Group("32 concurrent jobs, to their results", _JOB_INTERFACES, ops.CONCURRENCY),
    "job-features": Group(
        "32 concurrent jobs, from `Mesh` to a `Service`",
        {
            "plain": _feature("Plain", ops.job),
            "blocking": _feature("Synchronous handler", ops.job, path="/blocking"),
            "batch": _feature("`batch`", ops.job, path="/batched"),
            "key": _feature("Idempotency key", ops.job, idempotency_key="{unique}"),
            "unique": _feature("Unique key", ops.job, unique_key="{unique}"),
            "ordered": _feature("One of 100 ordering keys", ops.job, key="{key}"),
            "priority": _feature("High priority", ops.job, priority="high"),
            "limited": _feature(
                "A limit for each of 100 tenants", ops.job, service="limited", labels={"tenant": "{key}"}
            ),
            "callback": _feature("Callback", ops.job_with_callback),
            "progress": _feature("Progress", ops.job, path="/progress"),
            "checkpoint": _feature("Checkpoint", ops.job, path="/checkpoints"),
            "step": _feature("Step", ops.job, path="/steps", needs="Context.step"),
            "output": _feature("One value of output", ops.job, path="/output", needs="Context.emit"),
            "signal": _feature("A wait and its signal", ops.approved_job, needs="Context.wait"),
        },
        ops.CONCURRENCY,
    ),
    "long-job": Group(
        "A job that saves its state 100 times",
        {
            "checkpoints": _feature("Checkpoints", ops.job, path="/checkpoints?count=100"),
            "steps": _feature("Steps", ops.job, path="/steps?count=100", needs="Context.step"),
        },
    ),
    "large-job": Group(
        "10 MB each way, with an object store in a directory",
        {
            "call": _feature("Call", ops.call, size=10 * MB),
            "job": _feature("Job", ops.job, service="web", size=10 * MB),
            "service": _feature("Job of a `Service`", ops.job, size=10 * MB),
        },
    ),
    "fan-out": Group(
        "500 jobs at once",
        {
            "gathered": _feature("From a client", ops.gathered_jobs, count=500),
            "children": _feature("As the children of a job", ops.job, path="/parent?count=500"),
        },
        runs_once=True,
    ),
    "delayed": Group(
        "200 delayed jobs",
        {
            "send": _delayed("Send them", action="send"),
            "list": _delayed("List them by a label", action="list"),
            "cancel": _delayed("Cancel each", action="cancel"),
            "label": _delayed("Cancel them by a label", action="cancel-by-label", needs="Mesh.cancel_jobs"),
            "cli": _delayed("`meshq jobs cancel --label`", action="cancel-with-cli"),
        },
        runs_once=True,
    ),
    "dead": Group(
        "200 dead letters",
        {
            "jobs": _feature("As many plain jobs", ops.gathered_jobs, count=200),
            **{
                action: _feature(f"`meshq dead {action}`", ops.dead_letters, count=200, action=action)
                for action in ("list", "replay", "drop")
            },
        },
        runs_once=True,
    ),
    "events": Group(
        "500 events, until they are handled",
        {
            "http": _events("HTTP", event="web.shared", via="http"),
            "mesh": _events("`Mesh`", event="web.shared"),
            "many": _events("`publish_many`", event="web.shared", via="batch"),
            "sync": _events("`SyncMesh`", event="web.shared", via="blocking"),
            "service": _events("`Mesh` to a `Service`", event="sdk.shared"),
            "filter": _events("The same, with a filter", event="sdk.filtered", headers=FILTER),
            "broadcast": _events("The same, broadcast", event="sdk.broadcast"),
            "ordered": _events("The same, with 100 ordering keys", event="sdk.ordered", key="{key}"),
        },
        runs_once=True,
    ),
    "children": _build_sizes(
        "Ten times the children of a job",
        "children",
        500,
        lambda label, size: _feature(label, ops.job, path=f"/parent?count={size}"),
        runs_once=True,
    ),
    "bodies": _build_sizes(
        "Ten times the body of a call",
        "MB each way",
        4,
        lambda label, size: _feature(label, ops.http_call, via="sidecar", size=size * MB),
    ),
    "waiters": _build_sizes(
        "Ten times the clients that wait for a job",
        "clients",
        900,
        lambda label, size: _feature(label, ops.http_waiters, count=size),
        runs_once=True,
    ),
    "dashboard": Group(
        "The dashboard's requests to the control API",
        {
            path.partition("?")[0]: _feature(f"`/v1/{path}`", ops.control_request, path=f"/v1/{path}")
            for path in ("services", "queues", "jobs?label=tenant=7", "job-counts", "job-stats")
        },
    ),
    "cli": Group(
        "Commands",
        {
            "typer": _plain("A Typer program that does nothing", ops.python, arguments=("-c", TYPER_PROGRAM)),
            "help": _cli("--help"),
            "services": _cli("services"),
            "queues": _cli("queues"),
            "stat": _cli("stat"),
            "jobs": _cli("jobs list"),
            "call": _cli("call web /echo -d {}"),
            "publish": _cli("publish nobody.listens -d {}"),
            "route": _cli("route show limited"),
            "schedule": _cli("jobs run-schedule limited yearly", needs="Job.wake"),  # both came in the same release
        },
        runs_once=True,
    ),
    "inject": _build_inject(1),
    "large-inject": _build_inject(200),
    "import": Group(
        "Imports",
        {
            "fastapi": _import("from fastapi import FastAPI")._replace(needs=None),
            "mesh": _import("from meshq import Mesh"),
            "service": _import("from meshq import Service"),
            "testing": _import("from meshq.testing import TestMesh"),
        },
        runs_once=True,
    ),
    "test": Group(
        "A test with two services",
        {
            "fastapi": _plain("One call, with FastAPI's `TestClient`", ops.plain_test, calls=1),
            "call": _feature("One call, with `TestMesh`", ops.mesh_test, calls=1),
            "job": _feature("One job", ops.mesh_test, jobs=1),
            "delay": _feature("One job that is delayed by a day", ops.mesh_test, jobs=1, delay=86_400),
        },
    ),
    "large-test": Group(
        "A test with 100 requests",
        {
            "fastapi": _plain("Calls, with FastAPI's `TestClient`", ops.plain_test, calls=100),
            "calls": _feature("Calls, with `TestMesh`", ops.mesh_test, calls=100),
            "jobs": _feature("Jobs", ops.mesh_test, jobs=100),
        },
    ),
}
