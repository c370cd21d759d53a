"""Decides which lanes get the next turns, without visiting the blocked ones. Times are monotonic, in seconds.

Each lane draws a *ticket* when it appears and after each turn, and the lowest ticket that is not blocked goes next. That
alone would starve a lane whose allowances are never free together. So a lane that has been overtaken at two of them
gets precedence at the one that is free less often, which higher tickets then leave unused.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from meshq.core.jobs.limits import Allowance

PRECEDENCE_TURNS = 2
"""Precedence lasts this many of its allowance's turns: one until it is free, and one until the others are."""


@dataclass(slots=True, eq=False)
class _Line:
    """The lanes of one depth that need an allowance. Depths are separate, so that no lane keeps a child from starting."""

    allowance: Allowance
    last_turn_at: float
    last_turn_seconds: float = 0.0
    """The time between the last two turns."""
    highest_served_ticket: int = -1
    blocked_until: float = -math.inf
    tickets: list[int] = field(default_factory=list)
    """In ascending order."""
    set_aside: set[int] = field(default_factory=set)
    """The tickets that have left their group's candidates until this line changes."""

    def estimate_turn_seconds(self, now: float) -> float:
        return max(self.last_turn_seconds, now - self.last_turn_at)


class _Precedence(NamedTuple):
    ticket: int
    until: float


class Group(NamedTuple):
    """What blocks the lanes of all tenants together."""

    queue: str
    depth: int
    shared_allowances: tuple[Allowance, ...]
    """Those of the limits without a label."""


@dataclass(slots=True, eq=False)
class _Entry[LaneT]:
    lane: LaneT
    group: Group
    lines: list[_Line]
    ticket: int


class Turns[LaneT]:
    """The order of the lanes, and the refusals that still stand."""

    def __init__(self) -> None:
        self._now = -math.inf
        """When the current pass started."""
        self._sequence = count()
        self._pass_end_ticket = 0
        self._unserved_queues: Collection[str] = ()
        self._entries: dict[LaneT, _Entry[LaneT]] = {}
        self._entries_by_ticket: dict[int, _Entry[LaneT]] = {}
        self._candidates: dict[Group, list[int]] = {}
        """The tickets that are not set aside, in ascending order."""
        self._lines: dict[str, dict[int, _Line]] = {}
        """By allowance name and depth."""
        self._precedences: dict[_Line, _Precedence] = {}
        self._timers: list[tuple[float, int, _Line]] = []
        """A heap of the times at which a refusal or a lane's precedence may end. The number breaks ties."""

    # --- membership ---------------------------------------------------------------------------------------------------

    def add(self, lane: LaneT, group: Group, allowances: Iterable[Allowance], now: float) -> None:
        lines = [
            self._lines.setdefault(allowance.name, {}).setdefault(group.depth, _Line(allowance, last_turn_at=now))
            for allowance in allowances
        ]
        self._entries[lane] = _Entry(lane, group, lines, ticket=next(self._sequence))
        self._line_up(self._entries[lane])

    def remove(self, lane: LaneT) -> None:
        entry = self._entries.pop(lane)
        self._leave_lines(entry)
        for line in entry.lines:
            lines_by_depth = self._lines[line.allowance.name]
            if not line.tickets:
                del lines_by_depth[entry.group.depth]
            if not lines_by_depth:
                del self._lines[line.allowance.name]
        if not self._entries:
            self._timers.clear()

    def _line_up(self, entry: _Entry[LaneT]) -> None:
        self._entries_by_ticket[entry.ticket] = entry
        self._candidates.setdefault(entry.group, []).append(entry.ticket)
        for line in entry.lines:
            line.tickets.append(entry.ticket)

    def _leave_lines(self, entry: _Entry[LaneT]) -> None:
        del self._entries_by_ticket[entry.ticket]
        if not any(entry.ticket in line.set_aside for line in entry.lines):
            self._remove_candidate(entry)
        for line in entry.lines:
            del line.tickets[bisect_left(line.tickets, entry.ticket)]
            line.set_aside.discard(entry.ticket)
            self._end_precedence(line, entry)

    def _remove_candidate(self, entry: _Entry[LaneT]) -> None:
        tickets = self._candidates[entry.group]
        del tickets[bisect_left(tickets, entry.ticket)]
        if not tickets:
            del self._candidates[entry.group]

    def _restore_candidates(self, line: _Line) -> None:
        for ticket in line.set_aside:
            insort(self._candidates.setdefault(self._entries_by_ticket[ticket].group, []), ticket)
        line.set_aside.clear()

    # --- turns --------------------------------------------------------------------------------------------------------

    @property
    def next_due_at(self) -> float:
        """The earliest time at which a refusal or a lane's precedence may end; infinite if no lane waits for one."""
        return self._timers[0][0] if self._timers else math.inf

    def start_pass(self, now: float, freed: Iterable[str], unserved_queues: Collection[str]) -> None:
        """Allow each lane one more turn, except those of `unserved_queues`. `freed` has the names of allowances."""
        self._now = now
        self._pass_end_ticket = next(self._sequence)
        self._unserved_queues = unserved_queues
        for name in freed:
            for line in self._lines.get(name, {}).values():
                line.blocked_until = -math.inf
                self._restore_candidates(line)
        while self.next_due_at <= now:
            _, _, line = heappop(self._timers)
            self._restore_candidates(line)

    def choose_lanes(self, max_count: int, full_queues: Collection[str] = ()) -> list[LaneT]:
        """Return the next lanes of this pass. A lane is returned again until `block` or `end_turn` is called for it."""
        closed_queues = {*self._unserved_queues, *full_queues}
        groups = [group for group in self._candidates if group.queue not in closed_queues]
        entries = [entry for group in groups for entry in self._choose_in_group(group, max_count)]
        entries.sort(key=attrgetter("ticket"))
        return [entry.lane for entry in entries[:max_count]]

    def count_candidates(self, queue: str) -> int:
        """Return the number of a queue's lanes, without those that their own limits are known to block."""
        return sum(len(tickets) for group, tickets in self._candidates.items() if group.queue == queue)

    def get_permitted_turn_seconds(self, lane: LaneT) -> float | None:
        """Return the time between two of a lane's jobs if it gets its share of each rate; None unless it has only rates."""
        lines = self._entries[lane].lines
        if not lines or not all(line.allowance.is_rate for line in lines):
            return None
        return max(line.allowance.interval_ms * len(line.tickets) for line in lines) / 1000

    def _choose_in_group(self, group: Group, max_count: int) -> list[_Entry[LaneT]]:
        tickets = self._candidates[group]
        chosen: list[_Entry[LaneT]] = []
        while len(chosen) < min(max_count, len(tickets)):
            entry = self._entries_by_ticket[tickets[len(chosen)]]
            closed = self._list_closed_lines(entry)
            if entry.ticket > self._pass_end_ticket or any(
                line.allowance in group.shared_allowances for line in closed
            ):
                break  # the same is true of all higher tickets
            if closed:
                self._set_aside(entry, closed[0])
            else:
                chosen.append(entry)
        return chosen

    def _list_closed_lines(self, entry: _Entry[LaneT]) -> list[_Line]:
        return [line for line in entry.lines if line.blocked_until > self._now or self._must_leave_unused(line, entry)]

    def _set_aside(self, entry: _Entry[LaneT], line: _Line) -> None:
        self._remove_candidate(entry)
        line.set_aside.add(entry.ticket)
        if line.blocked_until <= self._now:  # a refusal already has its timer
            heappush(self._timers, (self._precedences[line].until, next(self._sequence), line))

    def find_blocker(self, lane: LaneT) -> Allowance | None:
        return next((line.allowance for line in self._list_closed_lines(self._entries[lane])), None)

    def block(self, lane: LaneT, allowance_name: str, until: float) -> None:
        """Record a refusal, which stands for all lanes of this depth. Does nothing if the lane has been removed."""
        entry = self._entries.get(lane)
        if entry is None:
            return
        blocker = self._lines[allowance_name][entry.group.depth]
        blocker.blocked_until = until
        heappush(self._timers, (until, next(self._sequence), blocker))
        for line in entry.lines:
            if line.estimate_turn_seconds(self._now) < blocker.estimate_turn_seconds(self._now):
                self._end_precedence(line, entry)

    def end_turn(self, lane: LaneT) -> None:
        """Move a lane whose allowances were reserved behind all others. Does nothing if it has been removed."""
        entry = self._entries.get(lane)
        if entry is None:
            return
        for line in entry.lines:
            line.last_turn_seconds = self._now - line.last_turn_at
            line.last_turn_at = self._now
            line.highest_served_ticket = max(line.highest_served_ticket, entry.ticket)
            if line.tickets[0] != entry.ticket:
                self._give_precedence_if_starving(self._entries_by_ticket[line.tickets[0]], line)
        self._leave_lines(entry)
        entry.ticket = next(self._sequence)
        self._line_up(entry)

    # --- precedence ---------------------------------------------------------------------------------------------------

    def list_allowances_with_precedence(self) -> list[Allowance]:
        return [line.allowance for line, precedence in self._precedences.items() if precedence.until > self._now]

    def _give_precedence_if_starving(self, entry: _Entry[LaneT], missed: _Line) -> None:
        """Handle a lane's missed turn. It is starving if it was also overtaken at every allowance that blocks it."""
        blockers = [line for line in entry.lines if line is not missed and line.blocked_until > self._now]
        is_starving = bool(blockers) and all(line.highest_served_ticket > entry.ticket for line in blockers)
        if not is_starving or entry.group.queue in self._unserved_queues:
            return
        slowest = max(missed, *blockers, key=lambda line: line.estimate_turn_seconds(self._now))
        if not self._must_leave_unused(slowest, entry):
            until = self._now + PRECEDENCE_TURNS * slowest.estimate_turn_seconds(self._now)
            self._precedences[slowest] = _Precedence(entry.ticket, until)

    def _must_leave_unused(self, line: _Line, entry: _Entry[LaneT]) -> bool:
        """Return whether a lower ticket has precedence at the line. Two lanes therefore never wait for each other."""
        precedence = self._precedences.get(line)
        return precedence is not None and precedence.ticket < entry.ticket and precedence.until > self._now

    def _end_precedence(self, line: _Line, owner: _Entry[LaneT]) -> None:
        if line in self._precedences and self._precedences[line].ticket == owner.ticket:
            del self._precedences[line]
            self._restore_candidates(line)
