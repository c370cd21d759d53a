"""Replicas of `meshq signals` give one answer, whoever is asked, and one that begins anew goes on where the last stopped."""

from meshq.core.policy_parsing import parse_policy
from meshq.core.scaling.values import EVERY
from meshq.ports import Announced
from meshq.scaling.agreeing import ORDERED_WITHIN
from meshq.scaling.figures import NO_WISHES, Wishes
from meshq.scaling.sampler import Sampler
from meshq.tasks import Tasks
from tests.support.rigs.sampled_mesh import TOPIC, SampledMesh, told
from tests.support.virtual_time import pass_time, until


def desired(sampler: Sampler, wishes: Wishes = NO_WISHES) -> int | None:
    signal = sampler.of_topic(TOPIC, wishes)
    assert signal is not None
    return signal.decision.desired


def register(mesh: SampledMesh, *numbers: int) -> None:
    for number in numbers:
        mesh.register(f"orders-{number}")
        mesh.report(f"orders-{number}")


async def surge(mesh: SampledMesh, **options: bool) -> Sampler:
    """One that has looked at four replicas, of which there are nine now: who only sees them takes all for wanted."""
    register(mesh, *range(4))
    elder = mesh.sampler(**options)
    await elder.look()
    register(mesh, *range(4, 9))
    return elder


def test_who_begins_goes_by_who_has_looked_for_longer() -> None:
    async def story(mesh: SampledMesh) -> None:
        elder = await surge(mesh)
        await pass_time(EVERY)
        younger = mesh.sampler()
        for _ in range(5):
            await elder.look()
            await younger.look()
            assert (desired(elder), desired(younger)) == (4, 4)
            await pass_time(EVERY)
        mesh.scaled_by(parse_policy("orders", {"scale": {"min": 6}}))
        await younger.look()
        assert desired(younger) == 4
        await elder.look()
        await younger.look()
        assert (desired(elder), desired(younger)) == (6, 6)

    told(story)


def test_nobody_is_told_what_a_follower_alone_would_say() -> None:
    async def story(mesh: SampledMesh) -> None:
        await surge(mesh)
        await pass_time(EVERY)
        younger, answers = mesh.sampler(), set[int | None]()
        await younger.look()
        mesh.scaled_by(parse_policy("orders", {"scale": {"min": 6}}))
        mesh.asked.on_question = lambda: answers.add(desired(younger))
        await younger.look()
        assert answers == {4}

    told(story)


def test_what_is_decided_anew_is_told_at_once() -> None:
    async def story(mesh: SampledMesh) -> None:
        elder, tasks, heard = await surge(mesh), Tasks(), list[str]()
        await pass_time(EVERY)
        younger = mesh.sampler()
        tasks.start(younger.run(), "look")
        await until(lambda: younger.pass_seconds is not None)
        younger.on_change(heard.append)
        mesh.scaled_by(parse_policy("orders", {"scale": {"min": 6}}))
        await elder.look()
        await pass_time(0.1)
        assert (desired(younger), set(heard)) == (6, {TOPIC, "orders"})
        await tasks.close()

    told(story)


def test_one_that_fell_silent_is_followed_no_more_but_what_it_ordered_stands() -> None:
    async def story(mesh: SampledMesh) -> None:
        await surge(mesh)
        await pass_time(ORDERED_WITHIN / 2)
        register(mesh, *range(9))
        heir = mesh.sampler()
        await heir.look()
        assert desired(heir) == 4
        mesh.scaled_by(parse_policy("orders", {"scale": {"min": 6}}))
        await pass_time(EVERY)
        await heir.look()
        assert desired(heir) == 6

    told(story)


def test_what_was_ordered_long_ago_and_who_only_looks_for_itself_say_nothing() -> None:
    async def story(mesh: SampledMesh) -> None:
        await surge(mesh)
        await pass_time(ORDERED_WITHIN + EVERY)
        register(mesh, *range(9))
        late = mesh.sampler()
        await late.look()
        assert desired(late) == 9

    async def alone(mesh: SampledMesh) -> None:
        await surge(mesh, speaks=False)
        other = mesh.sampler()
        await other.look()
        assert desired(other) == 9

    told(story)
    told(alone)


def test_a_wake_is_not_undone_by_who_did_not_hear_of_it_yet() -> None:
    async def story(mesh: SampledMesh) -> None:
        register(mesh, 0)
        mesh.leave("orders-0")
        elder, younger, tasks = mesh.sampler(), mesh.sampler(), Tasks()
        await elder.look()
        await pass_time(EVERY)
        tasks.start(younger.run(), "look")
        await until(lambda: younger.pass_seconds is not None)
        assert desired(younger) == 0
        mesh.registry.announce(Announced.WAKES, [TOPIC])
        await pass_time(0.1)
        assert desired(younger) == 1
        await tasks.close()

    told(story)
