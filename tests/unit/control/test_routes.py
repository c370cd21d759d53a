"""Route policies through the control API and `meshq route`."""

import asyncio
import itertools
import json
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from meshq.cli import client as reach
from meshq.core.registry.route_policy import WhenAbsent
from tests.support.control import (
    register,
)
from tests.support.harness import Harness

POLICY = {"service": "orders", "weights": {"1": 90, "2": 10}, "timeout": "10s"}


async def test_a_policy_is_put_read_and_cleared(harness: Harness) -> None:
    await register(harness, "orders", "host-a", "1.0.0")
    await register(harness, "orders", "host-b", "2.0.0")
    assert (await harness.control("GET /v1/routes")).json() == []
    missing = await harness.control("GET /v1/routes/orders")
    assert (missing.status, missing.json()["detail"]) == (
        404,
        "orders has no route policy: calls without a version go to its current major version",
    )
    put = await harness.control("PUT /v1/routes/orders", json={"weights": {"1": 90, "2": 10}, "timeout": "10s"})
    assert (put.status, put.json(), put.headers.get("Meshq-Doubts", "")) == (200, POLICY, "")
    assert (await harness.registry.snapshot()).policies["orders"].weights == {1: 90, 2: 10}
    assert (await harness.control("GET /v1/routes/orders")).json() == POLICY
    assert (await harness.control("GET /v1/routes")).json() == [POLICY]
    assert (await harness.control("DELETE /v1/routes/orders")).status == 204
    assert (await harness.registry.snapshot()).policies == {}
    assert (await harness.control("DELETE /v1/routes/orders")).status == 404


YAML_TEXT = b"""
weights: {1: 90, 2: 10}      # numbers are majors too
deprecated: {1: {sunset: 2027-01-31, link: https://example.com/migrate}}
whenAbsent: fail
"""


@pytest.mark.parametrize(
    "kind", ["application/yaml", "text/x-yaml; charset=utf-8", "application/x-www-form-urlencoded"]
)
async def test_a_policy_in_yaml(harness: Harness, kind: str) -> None:
    put = await harness.control("PUT /v1/routes/orders", body=YAML_TEXT, headers={"Content-Type": kind})
    assert put.status == 200
    assert put.json()["deprecated"]["1"]["sunset"].startswith("2027-01-31")
    stored = (await harness.registry.snapshot()).policies["orders"]
    assert (stored.when_absent, stored.deprecated[1].link) == (WhenAbsent.FAIL, "https://example.com/migrate")
    again = await harness.control("PUT /v1/routes/orders", json=put.json())
    assert again.json() == put.json(), "since stays what it was"


@pytest.mark.parametrize(
    ("body", "kind", "said"),
    [
        (b"{", "application/json", ["the body is not JSON"]),
        (b"a: [", "application/yaml", ["neither JSON nor YAML in line"]),
        (b"a: &x 1\nb: *x\n", "application/yaml", ["alias"]),
        (b"[1]", "application/json", ["give a map"]),
        (b"null", "application/json", ["give a map"]),
        (b"", "application/yaml", ["give a map"]),
        (b"2027-01-31", "application/yaml", ["give a map"]),
        (b"scale: !!set {a}", "application/yaml", ["give a map"]),
        (
            b'{"weights": {"x": 1}, "whenAbsent": "never", "bogus": 1}',
            "application/json",
            ["weights", "whenAbsent", "bogus"],
        ),
        (b'{"service": "billing"}', "application/json", ["billing"]),
        (b'{"\\ud800": 1}', "application/json", ["half of a surrogate pair"]),
        (b'{"\\ud800": 1}', "text/plain", ["half of a surrogate pair"]),
        (b'"\\ud800": 1', "application/yaml", ["half of a surrogate pair"]),
        (b"[" * 20_000, "application/yaml", ["nested more than 20 deep"]),
        (b"[" * 20_000, "application/json", ["the body is not JSON"]),
    ],
)
async def test_all_that_is_wrong_is_told_at_once(harness: Harness, body: bytes, kind: str, said: list[str]) -> None:
    refused = await harness.control("PUT /v1/routes/orders", body=body, headers={"Content-Type": kind})
    assert (refused.status, refused.json()["code"]) == (400, "bad-request")
    for each in said:
        assert each in refused.json()["detail"]
    assert (await harness.registry.snapshot()).policies == {}


async def test_what_no_service_can_be_called_has_no_policy(harness: Harness) -> None:
    assert (await harness.control("PUT /v1/routes/Orders", json={})).json()["code"] == "bad-address"
    assert (await harness.control("GET /v1/routes/reply")).json()["code"] == "bad-address"
    assert (await harness.control("POST /v1/routes/orders", json={})).status == 405
    assert (await harness.control("PUT /v1/routes/orders", body=b"{}", csrf=False)).status == 403, (
        "a web page could send that"
    )


async def test_versions_that_never_were_are_doubted(harness: Harness) -> None:
    await register(harness, "orders", "host-a", "1.0.0")
    put = await harness.control("PUT /v1/routes/orders", json={"weights": {"1": 50, "7": 50}})
    assert put.status == 200
    assert "ever served v7 (it has v1)" in put.headers.get("Meshq-Doubts", "")


# --- the command ------------------------------------------------------------------------------------------------------------


async def test_set_merges_and_says_what_changed(harness: Harness) -> None:
    await register(harness, "orders", "host-a", "1.0.0")
    await register(harness, "orders", "host-b", "2.0.0")
    ran = await harness.cli("route", "set", "orders", "--weight", "1=90", "--weight", "2=10", "--timeout", "10s")
    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines() == [
        "weights: not set -> {1: 90, 2: 10}",
        "timeout: not set -> 10s",
    ]
    ran = await harness.cli("route", "set", "orders", "--weight", "2=100", "--sticky", "X-User", "--unset", "timeout")
    assert ran.out.splitlines() == [
        "weights: {1: 90, 2: 10} -> {2: 100}",
        "sticky: not set -> header:x-user",
        "timeout: 10s -> not set",
    ]
    ran = await harness.cli("route", "set", "orders", "--timeout", "5s", "--dry-run")
    assert ran.out == "timeout: not set -> 5s\n"
    ran = await harness.cli("route", "clear", "orders", "--dry-run")
    assert ran.out == "weights: {2: 100} -> not set\nsticky: header:x-user -> not set\n"
    ran = await harness.cli("route", "set", "orders", "--weight", "2=100")
    assert ran.out == "orders: nothing changed\n"
    ran = await harness.cli(
        "route", "set", "orders", "--mirror", "1=5", "--fallback", "1", "--when-absent", "fallback", "--retry", "3:1s,2s",
        "--backlog-limit", "1000", "--allow", "shop", "--allow", "gateway", "--deprecate", "1=2027-01-31", "-o", "json",
    )  # fmt: skip
    assert (ran.code, ran.err) == (0, "")
    policy = ran.json()
    since = policy["deprecated"]["1"].pop("since")
    assert policy == {
        "service": "orders",
        "weights": {"2": 100},
        "sticky": "header:x-user",
        "mirror": {"to": "1", "percent": 5},
        "fallback": ["1"],
        "deprecated": {"1": {"sunset": "2027-01-31"}},
        "retry": {"attempts": 3, "delays": ["1s", "2s"]},
        "backlogLimit": 1000,
        "allow": ["gateway", "shop"],
    }
    ran = await harness.cli("route", "set", "orders", "--deprecate", "2", "-o", "json")
    assert ran.json()["deprecated"]["1"]["since"] == since
    assert sorted(ran.json()["deprecated"]) == ["1", "2"]


async def test_a_fallback_list_is_never_silently_without_effect(harness: Harness) -> None:
    await register(harness, "orders", "host-a", "1.0.0")

    async def stored() -> tuple[tuple[int, ...], WhenAbsent]:
        policy = (await harness.registry.snapshot()).policies["orders"]
        return policy.fallback, policy.when_absent

    async def put(*options: str) -> str:
        ran = await harness.cli("route", "set", "orders", *options)
        assert ran.code == 0, ran.err
        return ran.err

    for before in (("--timeout", "10s"), ("--when-absent", "wait"), ("--when-absent", "fail")):
        await put(*before)
        assert await put("--fallback", "1") == ""
        assert await stored() == ((1,), WhenAbsent.FALLBACK)
        assert await put("--unset", "fallback") == ""
        assert await stored() == ((), WhenAbsent.WAIT)
    doubt = await put("--fallback", "1", "--when-absent", "wait")
    assert doubt == "meshq: whenAbsent: wait turns fallback off\n"
    await put("--timeout", "5s")
    assert await stored() == ((1,), WhenAbsent.WAIT), "what has nothing to do with it leaves it"


@pytest.mark.parametrize(
    ("arguments", "first", "second"),
    [
        (("route", "show", "orders", "-o", "json"), {"service": "orders"}, POLICY),
        (("route", "show", "-o", "json"), [], [POLICY]),
    ],
)
async def test_watching_shows_a_policy_when_it_changes(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], first: object, second: object
) -> None:
    sleep, waits = reach.ControlApi.wait, itertools.count()

    async def change_policy() -> None:
        await asyncio.sleep(0.5)
        await harness.control("PUT /v1/routes/orders", json=POLICY)

    def wait(api: reach.ControlApi, _: float) -> None:
        """Poll twice, and then press Ctrl-C."""
        if next(waits):
            raise KeyboardInterrupt
        sleep(api, 1)

    harness.spawn(change_policy())
    monkeypatch.setattr(reach.ControlApi, "wait", wait)
    ran = await harness.cli(*arguments, "--watch")
    assert (ran.code, [json.loads(line) for line in ran.out.splitlines()]) == (0, [first, second])


async def test_what_show_prints_set_takes(harness: Harness, tmp_path: Path) -> None:
    file = tmp_path / "route.yaml"
    file.write_bytes(YAML_TEXT)
    ran = await harness.cli("route", "set", "orders", "--file", str(file))
    assert ran.code == 0
    assert "meshq: weights: no instance of orders ever served v1" in ran.err
    shown = await harness.cli("route", "show", "orders")
    assert YAML(typ="safe").load(shown.out)["weights"] == {"1": 90, "2": 10}
    ran = await harness.cli("route", "set", "orders", "--file", "-", stdin=shown.out)
    assert ran.out == "orders: nothing changed\n"
    ran = await harness.cli("route", "set", "orders", "--file", "-", "--weight", "2=1", stdin="timeout: 5s")
    assert "whenAbsent: fail -> not set" in ran.out.splitlines(), "nothing of the present one stays"
    table = await harness.cli("route", "show")
    assert table.out.splitlines()[1].split()[:3] == ["orders", "v2", "1"]
    assert (await harness.cli("route", "clear", "orders")).out == "the route policy of orders is removed\n"
    gone = await harness.cli("route", "show", "orders")
    assert (gone.code, gone.out) == (1, "")
    assert gone.err.startswith("meshq: orders has no route policy")
    assert (await harness.cli("route", "clear", "orders")).code == 1
    assert (await harness.cli("route", "show", "-o", "json")).json() == []


async def test_errors_in_a_policy_file_are_reported_with_their_lines(harness: Harness) -> None:
    text = "weights:\n  1: 90\n  2: some\ntiemout: 10s\nscale: {min: true}\n"
    ran = await harness.cli("route", "set", "orders", "--file", "-", stdin=text)
    places = [line.split(": ")[2:4] for line in ran.err.splitlines()]
    assert (ran.code, places) == (1, [["line 3", "weights.2"], ["line 4", "tiemout"], ["line 5", "scale.min"]])


async def test_what_the_mesh_refuses_is_1_with_every_fault(harness: Harness) -> None:
    ran = await harness.cli("route", "set", "orders", "--weight", "x=1", "--timeout", "soon")
    assert ran.code == 1
    assert "weights" in ran.err
    assert "timeout" in ran.err
