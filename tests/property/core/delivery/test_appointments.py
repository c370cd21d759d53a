"""The state tables of the call protocol, on a network that loses, duplicates and reorders messages."""

from collections import Counter
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from meshq.core.delivery import appointments
from meshq.core.delivery.appointments import (
    ClaimDecision,
    Grant,
    GrantDecision,
    Ledger,
    decide_claim,
    decide_grant,
    may_replace_holder,
)

INBOXES = 1, 2


class Packet(NamedTuple):
    kind: str
    inbox: int
    number: int
    copy: int = 0


class Instance:
    def __init__(self) -> None:
        self.ledger = Ledger()
        self.claims: set[int] = set()
        self.held: set[int] = set()
        self.replies: dict[int, str] = {}


class World:
    """One call. Every method is a step that a sidecar can take at any time."""

    def __init__(self, is_idempotent: bool, is_direct: bool) -> None:
        self.is_idempotent, self.numbers = is_idempotent, count(1)
        self.instances = {inbox: Instance() for inbox in INBOXES}
        self.network: list[Packet] = []
        self.starts: Counter[int] = Counter()
        self.grant: Grant | None = None
        self.outcome, self.crash_count, self.oldest_copy = "", 0, 0
        if is_direct:
            self.grant = Grant(1, next(self.numbers))
            self.network.append(Packet("direct", 1, self.grant.number))
        else:
            self.resend(0)

    # --- the caller ---

    def resend(self, _: int) -> None:
        """Probe the holder or, without one, send another copy."""
        if not self.outcome:
            self.network.append(Packet("grant", *self.grant) if self.grant else Packet("copy", 0, next(self.numbers)))

    def give_up(self, _: int) -> None:
        if self.grant and may_replace_holder(self.is_idempotent, self.crash_count):
            self.crash_count += 1
            self._requeue()
        elif self.grant:
            self.outcome = self.outcome or "unknown"

    def _requeue(self) -> None:
        self.grant, self.oldest_copy = None, next(self.numbers)
        self.resend(0)

    def _at_caller(self, packet: Packet) -> None:
        if packet.kind == "claim":
            decision = decide_claim(self.grant, self.oldest_copy, packet.inbox, packet.number)
            if self.outcome or decision is ClaimDecision.RESET:
                self.network.append(packet._replace(kind="reset"))
                return
            if decision is ClaimDecision.APPOINT:
                self.grant = Grant(packet.inbox, next(self.numbers), packet.number)
            self.resend(0)
        elif packet.kind == "reply":
            self.outcome = self.outcome or "reply"
        elif self.grant and self.grant[:2] == packet[1:3] and not self.outcome:
            self._requeue() if packet.kind == "release" else self.give_up(0)

    # --- the instances ---

    def finish(self, choice: int) -> None:
        """Start and reply to, or release, whatever one instance holds."""
        inbox = INBOXES[choice % 2]
        for number in sorted(self.instances[inbox].held):
            self.starts[number] += choice % 3 > 0
            self._end(inbox, number, "reply" if choice % 3 else "release")

    def crash(self, choice: int) -> None:
        """Start what one instance holds, and lose the instance."""
        instance = self.instances.pop(INBOXES[choice % 2], None)
        self.starts.update(instance.held if instance else ())

    def serve_other_calls(self, choice: int) -> None:
        instance = self.instances[INBOXES[choice % 2]]
        instance.replies.clear()
        for _ in range(appointments.MAX_REMEMBERED_APPOINTMENTS):
            instance.ledger.end(("other", "call", next(self.numbers)))

    def _end(self, inbox: int, number: int, reply: str) -> None:
        instance = self.instances[inbox]
        instance.held.discard(number)
        instance.ledger.end(("shop", "call", number))
        instance.replies[number] = reply
        self.network.append(Packet(reply, inbox, number))

    def _at_instance(self, packet: Packet, instance: Instance) -> None:
        key, has_copy = ("shop", "call", packet.number), packet.kind == "direct" or packet.copy in instance.claims
        if packet.kind == "copy":
            instance.claims.add(packet.number)
            self.network.append(packet._replace(kind="claim"))
        elif packet.kind == "reset":
            instance.claims.discard(packet.number)
        elif (decision := decide_grant(instance.ledger.get_status(key), has_copy)) is GrantDecision.START:
            instance.claims.discard(packet.copy)
            instance.ledger.start(key)
            instance.held.add(packet.number)
        elif decision is GrantDecision.RELEASE:
            self._end(packet.inbox, packet.number, "release")
        elif decision is GrantDecision.REPEAT_REPLY:
            self.network.append(packet._replace(kind=instance.replies.get(packet.number, "forgotten")))

    # --- the network ---

    def lose(self, choice: int) -> None:
        if self.network:
            self.network.pop(choice % len(self.network))

    def duplicate(self, choice: int) -> None:
        if self.network:
            self.network.append(self.network[choice % len(self.network)])

    def deliver(self, choice: int) -> None:
        if not self.network:
            return
        packet = self.network.pop(choice % len(self.network))
        if packet.kind == "copy" and self.instances:
            packet = packet._replace(inbox=list(self.instances)[choice % len(self.instances)])
        if packet.kind not in ("direct", "copy", "grant", "reset"):
            self._at_caller(packet)
        elif packet.inbox in self.instances:
            self._at_instance(packet, self.instances[packet.inbox])


STEPS = ["deliver"] * 6 + ["duplicate", "duplicate", "lose", "resend", "finish", "finish", "serve_other_calls"]


@settings(max_examples=500)
@given(st.booleans(), st.booleans(), st.sampled_from([[], ["give_up"], ["crash"]]), st.randoms(use_true_random=True))
def test_call_ends_and_starts_again_only_if_it_is_idempotent(is_idempotent, is_direct, faults, rng) -> None:  # type: ignore[no-untyped-def]
    with patch.object(appointments, "MAX_REMEMBERED_APPOINTMENTS", 2):
        world = World(is_idempotent, is_direct)
        for step in rng.choices(STEPS + faults, k=60):
            choice = rng.randrange(60)
            if step == "crash" and len(world.instances) == 1:
                continue
            if step not in ("finish", "serve_other_calls") or INBOXES[choice % 2] in world.instances:
                getattr(world, step)(choice)
        for _ in range(10):  # the network has recovered
            if world.grant and world.grant.inbox not in world.instances:
                world.give_up(0)
            world.resend(0)
            while world.network:
                world.deliver(0)
            for inbox in world.instances:
                world.finish(2 if inbox == 1 else 1)

    assert world.outcome
    assert world.starts.total() <= (2 if is_idempotent else 1)
    assert max(world.starts.values(), default=0) <= 1
    assert not any(instance.held for instance in world.instances.values())
