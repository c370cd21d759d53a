"""The rules for two job features that meet. docs/internals/job-features.md lists the same pairs."""

from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.harness import Harness
from tests.support.job_steps import Send, Step, Story, cancel, command, deploy, limit, replay, signal, split, stop, wait

PAGE = Path(__file__).parents[5] / "docs/internals/job-features.md"


class Rule(NamedTuple):
    steps: list[Step]
    log: list[str]
    unsuccessful: dict[str, str] = {}  # noqa: RUF012
    """The final states other than `succeeded`."""


RULES = {
    "delay, deadline": Rule(
        [Send("a", delay=20, deadline=10, has_callback=True)], ["20: a calls back as failed"], {"a": "failed"}
    ),
    "delay, idempotency key": Rule(
        [Send("a", delay=40, idempotency_key="k"), Send("a", delay=10, idempotency_key="k"), wait(40)], ["10: a starts"]
    ),
    "delay, unique key": Rule(
        [Send("a", delay=30, unique_key="k"), Send("b", delay=10, unique_key="k"), wait(10)],
        ["10: b starts"],
        {"a": "cancelled"},
    ),
    "delay, ordering key": Rule(
        [Send("a", delay=20, ordering_key="k"), Send("b", ordering_key="k")], ["0: b starts", "20: a starts"]
    ),
    "delay, children": Rule([Send("a", child=Send("b", delay=40)), wait(20)], ["0: a starts", "40: b starts"]),
    "delay, callbacks": Rule(
        [Send("a", delay=20, has_callback=True), command("jobs", "cancel", "a")],
        ["20: a calls back as cancelled"],
        {"a": "cancelled"},
    ),
    "delay, replay": Rule(
        [Send("a", delay=10, statuses=(400,)), wait(20), replay("a")], ["10: a starts", "20: a starts"]
    ),
    "delay, waits": Rule([Send("a", delay=20, waits=60), signal("a")], ["20: a starts with a signal"]),
    "deadline, idempotency key": Rule(
        [Send("a", delay=20, idempotency_key="k"), Send("a", delay=10, deadline=5, idempotency_key="k")],
        [],
        {"a": "failed"},
    ),
    "deadline, unique key": Rule(
        [Send("a", delay=10, unique_key="k"), Send("b", delay=10, deadline=5, unique_key="k")],
        [],
        {"a": "cancelled", "b": "failed"},
    ),
    "deadline, ordering key": Rule(
        [Send("a", seconds=20, ordering_key="k"), Send("b", deadline=5, ordering_key="k", has_callback=True)],
        ["0: a starts", "20: b calls back as failed"],
        {"b": "failed"},
    ),
    "deadline, limits": Rule(
        [limit(concurrency=1), Send("a", seconds=20), Send("b", deadline=10, has_callback=True)],
        ["0: a starts", "10: b calls back as failed"],
        {"b": "failed"},
    ),
    "deadline, children": Rule([Send("a", deadline=5, child=Send("b", delay=10))], ["0: a starts", "10: b starts"]),
    "deadline, replay": Rule([Send("a", delay=10, deadline=5), wait(20), replay("a")], ["20: a starts"]),
    "deadline, rollout": Rule(
        [Send("a", seconds=10, deadline=5, statuses=(404,)), deploy("1.1.0")], ["0: a starts", "10: a starts"]
    ),
    "deadline, waits": Rule([Send("a", deadline=5, waits=20)], ["0: a starts", "20: a starts with a timeout"]),
    "idempotency key, unique key": Rule(
        [Send("a", idempotency_key="k", unique_key="k")], ["0: a is rejected with 400"]
    ),
    "idempotency key, ordering key": Rule(
        [
            Send("a", seconds=10, ordering_key="k"),
            Send("b", idempotency_key="k", ordering_key="k"),
            Send("c", ordering_key="k"),
            Send("b", idempotency_key="k", ordering_key="k"),
        ],
        ["0: a starts", "10: b starts", "10: c starts"],
    ),
    "idempotency key, children": Rule(
        [Send("a", statuses=(500,), child=Send("b", idempotency_key="k", statuses=(400,)))],
        ["0: a starts", "0: b starts", "20: a starts"],
        {"b": "failed"},
    ),
    "idempotency key, checkpoints": Rule(
        [Send("a", idempotency_key="k", statuses=(400,), saves_checkpoint=True), Send("a", idempotency_key="k")],
        ["0: a starts", "0: a starts"],
    ),
    "idempotency key, callbacks": Rule(
        [Send("a", idempotency_key="k", has_callback=True), Send("b", idempotency_key="k", has_callback=True)],
        ["0: a starts", "0: a calls back as succeeded", "0: b calls back as succeeded"],
    ),
    "idempotency key, cancellation": Rule(
        [Send("a", delay=10, idempotency_key="k"), cancel("a"), Send("a", idempotency_key="k")],
        ["0: a is rejected with 410"],
        {"a": "cancelled"},
    ),
    "idempotency key, replay": Rule(
        [Send("a", idempotency_key="k", statuses=(400,)), Send("a", idempotency_key="k"), replay("a")],
        ["0: a starts", "0: a starts", "0: the command fails"],
    ),
    "idempotency key, waits": Rule(
        [
            Send("a", idempotency_key="k", waits=20, statuses=(400,)),
            Send("a", idempotency_key="k", waits=20),
            wait(40),
            Send("a", idempotency_key="k", waits=20),
        ],
        ["0: a starts", "20: a starts with a timeout", "40: a starts", "60: a starts with a timeout"],
    ),
    "unique key, ordering key": Rule(
        [
            Send("a", seconds=10, ordering_key="k"),
            Send("b", unique_key="k", ordering_key="k"),
            Send("c", ordering_key="k"),
            Send("d", unique_key="k", ordering_key="k"),
        ],
        ["0: a starts", "10: c starts", "10: d starts"],
        {"b": "cancelled"},
    ),
    "unique key, limits": Rule(
        [
            limit(concurrency=1),
            Send("a", seconds=10, unique_key="k"),
            Send("b", unique_key="k"),
            Send("c", unique_key="k"),
        ],
        ["0: a starts", "10: c starts"],
        {"b": "cancelled"},
    ),
    "unique key, children": Rule(
        [
            Send("a", unique_key="k", statuses=(500,), child=Send("b", delay=10), awaits_child=False),
            Send("c", unique_key="k"),
        ],
        ["0: a starts", "0: c starts"],
        {"a": "cancelled", "b": "cancelled"},
    ),
    "unique key, checkpoints": Rule(
        [Send("a", unique_key="k", statuses=(500,), saves_checkpoint=True), Send("b", unique_key="k")],
        ["0: a starts", "0: b starts"],
        {"a": "cancelled"},
    ),
    "unique key, callbacks": Rule(
        [Send("a", delay=10, unique_key="k", has_callback=True), Send("b", unique_key="k", has_callback=True)],
        ["0: b starts", "0: b calls back as succeeded"],
        {"a": "cancelled"},
    ),
    "unique key, cancellation": Rule(
        [Send("a", delay=10, unique_key="k"), Send("b", delay=10, unique_key="k"), cancel("b")],
        [],
        {"a": "cancelled", "b": "cancelled"},
    ),
    "unique key, replay": Rule(
        [
            Send("a", unique_key="k", statuses=(400,)),
            Send("b", unique_key="k"),
            replay("a"),
            wait(10),
            replay("a", "--force"),
        ],
        ["0: a starts", "0: b starts", "0: the command fails", "10: a starts"],
    ),
    "unique key, waits": Rule(
        [Send("a", unique_key="k", waits=20), Send("b", unique_key="k", waits=10), signal("a")],
        ["0: a starts", "0: b starts", "0: the signal is rejected with 410", "10: b starts with a timeout"],
        {"a": "cancelled"},
    ),
    "ordering key, limits": Rule(
        [
            limit(rate="6/m"),
            Send("a", ordering_key="k"),
            Send("b", ordering_key="k", priority="low"),
            Send("c", ordering_key="k", priority="high"),
        ],
        ["0: a starts", "10: b starts", "20: c starts"],
    ),
    "ordering key, children": Rule(
        [Send("a", ordering_key="k", child=Send("b", ordering_key="k"))],
        ["0: a starts"],
        {"a": "running", "b": "queued"},
    ),
    "ordering key, replay": Rule(
        [
            Send("a", ordering_key="k", statuses=(400,)),
            Send("b", ordering_key="k", seconds=10),
            Send("c", ordering_key="k"),
            replay("a"),
        ],
        ["0: a starts", "0: b starts", "10: c starts", "10: a starts"],
    ),
    "ordering key, rollout": Rule(
        [
            deploy("1.1.0"),
            Send("a", ordering_key="k", since_version="1.1.0"),
            Send("b", ordering_key="k"),
            wait(10),
            split({"1.0.0": 9, "1.1.0": 1}),
            Send("c", ordering_key="k", since_version="1.1.0"),
        ],
        ["0: a starts", "0: b starts"],
        {"c": "failed"},
    ),
    "ordering key, waits": Rule(
        [Send("a", ordering_key="k", waits=10), Send("b", ordering_key="k")],
        ["0: a starts", "0: b starts"],
        {"a": "failed"},
    ),
    "limits, children": Rule(
        [limit(concurrency=1), Send("a", child=Send("b", seconds=10)), Send("c")],
        ["0: a starts", "0: b starts", "10: c starts"],
    ),
    "limits, replay": Rule(
        [limit(rate="6/m"), Send("a", statuses=(400,)), replay("a")], ["0: a starts", "10: a starts"]
    ),
    "limits, rollout": Rule(
        [limit(rate="6/m"), Send("a", seconds=2, statuses=(404,)), deploy("1.1.0")], ["0: a starts", "10: a starts"]
    ),
    "limits, waits": Rule(
        [limit(concurrency=1, rate="6/m"), Send("a", waits=60), Send("b"), wait(10), signal("a")],
        ["0: a starts", "10: b starts", "20: a starts with a signal"],
    ),
    "children, checkpoints": Rule(
        [Send("a", statuses=(500,), saves_checkpoint=True, child=Send("b"))],
        ["0: a starts", "0: b starts", "20: a resumes", "20: b starts"],
    ),
    "children, cancellation": Rule(
        [Send("a", child=Send("b", delay=10)), cancel("a")], ["0: a starts"], {"a": "cancelled", "b": "cancelled"}
    ),
    "children, replay": Rule(
        [Send("a", statuses=(400,), child=Send("b", idempotency_key="k", statuses=(400,))), replay("a")],
        ["0: a starts", "0: b starts", "0: a starts", "0: b starts"],
    ),
    "children, waits": Rule(
        [
            Send("a", waits=10, child=Send("b")),
            Send("c", waits=60, child=Send("d", delay=20), awaits_child=False),
            cancel("c"),
        ],
        ["0: a starts", "0: b starts", "0: c starts", "10: a starts with a timeout", "10: b starts"],
        {"c": "cancelled", "d": "cancelled"},
    ),
    "checkpoints, replay": Rule(
        [Send("a", statuses=(400, 400), saves_checkpoint=True), replay("a"), replay("a", "--fresh")],
        ["0: a starts", "0: a resumes", "0: a starts"],
    ),
    "checkpoints, rollout": Rule(
        [Send("a", seconds=26, saves_checkpoint=True), deploy("1.1.0"), stop("1.0.0")], ["0: a starts", "20: a resumes"]
    ),
    "checkpoints, waits": Rule(
        [Send("a", waits=10, saves_checkpoint=True)], ["0: a starts", "10: a resumes with a timeout"]
    ),
    "callbacks, cancellation": Rule(
        [
            Send("a", seconds=10, has_callback=True),
            Send("b", seconds=10, has_callback=True),
            cancel("a"),
            command("jobs", "cancel", "b"),
        ],
        ["0: a starts", "0: b starts", "0: b calls back as cancelled"],
        {"a": "cancelled", "b": "cancelled"},
    ),
    "callbacks, replay": Rule(
        [Send("a", statuses=(400,), has_callback=True), replay("a")],
        ["0: a starts", "0: a calls back as failed", "0: a starts", "0: a calls back as succeeded"],
    ),
    "callbacks, rollout": Rule(
        [
            deploy("1.1.0"),
            deploy("1.1.0", service="front"),
            *[Send(name, since_version="1.1.0", has_callback=True) for name in "ab"],
        ],
        ["0: a starts", "0: a calls back as succeeded", "0: b starts", "0: b calls back as succeeded"],
    ),
    "callbacks, waits": Rule(
        [Send("a", waits=20, has_callback=True), command("jobs", "cancel", "a")],
        ["0: a starts", "20: a calls back as cancelled"],
        {"a": "cancelled"},
    ),
    "cancellation, replay": Rule(
        [Send("a", statuses=(400,)), cancel("a"), replay("a")],
        ["0: a starts", "0: the cancellation is rejected with 409", "0: a starts"],
    ),
    "cancellation, waits": Rule(
        [Send("a", waits=20), cancel("a"), signal("a")],
        ["0: a starts", "0: the signal is rejected with 410"],
        {"a": "cancelled"},
    ),
    "replay, rollout": Rule(
        [deploy("1.1.0"), Send("a", statuses=(404, 404, 404)), wait(10), replay("a")],
        ["0: a starts", "0: a starts", "10: a starts", "10: a starts"],
    ),
    "replay, waits": Rule(
        [Send("a", waits=10, statuses=(400, 400)), wait(20), replay("a"), replay("a", "--fresh")],
        [
            "0: a starts",
            "10: a starts with a timeout",
            "20: a starts with a timeout",
            "20: a starts",
            "30: a starts with a timeout",
        ],
    ),
    "rollout, waits": Rule(
        [Send("a", waits=60), deploy("1.1.0"), stop("1.0.0"), signal("a")], ["0: a starts", "0: a starts with a signal"]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("pair", RULES)
async def test_pair_follows_its_rule(harness: Harness, pair: str) -> None:
    rule = RULES[pair]

    story = await Story.run(harness, rule.steps)

    states = {name: await story.get_state(name) for name in story.ids}
    assert story.log == rule.log
    assert {name: state for name, state in states.items() if state != "succeeded"} == rule.unsuccessful


def test_page_marks_exactly_the_tested_pairs() -> None:
    table = PAGE.read_text().lower().replace("*", "").partition("##")[0]
    header, _, *rows = [line[1:-1].split("|") for line in table.splitlines() if line.startswith("|")]

    cells = {
        f"{row[0].strip()}, {name.strip()}": cell.strip()
        for row in rows
        for name, cell in zip(header, row, strict=True)
    }

    assert [pair for pair, cell in cells.items() if cell in ("rule", "refused")] == list(RULES)
