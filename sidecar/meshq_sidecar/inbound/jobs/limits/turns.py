"""Decides which lanes (see `lanes`) are served next. Times are monotonic, in seconds.

The basic rule is round-robin. A lane draws a *ticket*, the next number of a counter, when it appears and after each
*turn*, in which it wakes jobs. The lowest ticket that is not blocked goes next. Three additions prevent failures:

1. Starvation. A job needs tenant A's only permit, and a start under a rate that all tenants share. Whenever the permit
   is free, the rate is used up, and vice versa, because lanes that need only one of them take it at once. So a lane
   that has been overtaken at both gets *precedence* at the one that is free less often: higher tickets leave that one
   unused while the lane waits for the other.

2. Unfair shares. A tenant with 1,000 documents has 1,000 lanes, but must not get 1,000 turns. So the lanes with one
   value of a label form a *branch*, which draws tickets like one lane, and divides each turn among its lanes.

3. Slow polls. Trying thousands of blocked lanes would take too long. So the lanes are the leaves of a tree, and a
   refusal hides the whole subtree that it applies to, until that allowance is freed or due:

       group              one work queue, depth and set of limits without a label
         branch           tenant=a
           lane           tenant=a, document=1
           lane           tenant=a, document=2
         branch           tenant=b
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple, cast

from meshq.core.jobs.allowances import Allowance, Label
from meshq_sidecar.inbound.jobs.limits.ticket_tree import Node, get_ticket

PRECEDENCE_TURNS = 2
"""Precedence lasts this many of its allowance's turns: one until it is free, and one until the others are."""
MIN_BRANCH_TURN_SIZE = 2
"""Asking for a second job tells a branch, in the same round trip, when its next turn is due."""


class Group(NamedTuple):
    """The lanes that are blocked together, whatever their tenant: by a full queue, or by a limit without a label."""

    queue: str
    depth: int
    allowances: tuple[Allowance, ...]
    """Those of the limits without a label."""


class Branch(NamedTuple):
    """The lanes with one value of a label, and the allowances that block them together."""

    label: Label
    allowances: tuple[Allowance, ...]


@dataclass(slots=True, eq=False)
class _Line:
    """The lanes of one depth that need one allowance.

    Each depth has its own line, because a child job may borrow a permit that is refused to its parent's depth.
    """

    allowance: Allowance
    last_turn_at: float
    last_turn_seconds: float = 0.0
    """The time between the last two turns."""
    highest_served_ticket: int = -1
    blocked_until: float = -math.inf
    lanes: OrderedDict[_Node, None] = field(default_factory=OrderedDict)
    """In the order of their tickets."""
    set_aside: set[_Node] = field(default_factory=set)
    """The lanes and branches that are no candidates until this line changes."""

    def estimate_turn_seconds(self, now: float) -> float:
        return max(self.last_turn_seconds, now - self.last_turn_at)


@dataclass(slots=True)
class _Needs:
    """What a group, a branch or a lane needs for a turn."""

    group: Group
    lines: list[_Line]
    """Those that all of its lanes need."""
    turn_size: int = MIN_BRANCH_TURN_SIZE
    """How many jobs a branch's next turn may wake. It doubles until a refusal."""


type _Node = Node[_Needs]


class _Precedence(NamedTuple):
    ticket: int
    until: float


class Turns[LaneT: Hashable]:
    """The order of the lanes, and the refusals that still stand."""

    def __init__(self) -> None:
        self._now = -math.inf
        """When the current pass started."""
        self._sequence = count()
        self._pass_end_ticket = 0
        self._unserved_queues: Collection[str] = ()
        self._root: _Node = Node(_Needs(Group("", 0, ()), []))
        """Has the groups, which have branches and lanes."""
        self._leaves: dict[LaneT, _Node] = {}
        self._lines: dict[str, dict[int, _Line]] = {}
        """By allowance name and depth."""
        self._precedences: dict[_Line, _Precedence] = {}
        self._timers: list[tuple[float, int, _Line]] = []
        """A heap of the times at which a refusal or a lane's precedence may end. The number breaks ties."""

    # --- membership ---------------------------------------------------------------------------------------------------

    def add(
        self, lane: LaneT, group: Group, branches: Sequence[Branch], allowances: Iterable[Allowance], now: float
    ) -> None:
        """Add a lane below `branches`, outermost first. Its `allowances` include theirs and the group's."""
        lines = {
            allowance: self._lines.setdefault(allowance.name, {}).setdefault(group.depth, _Line(allowance, now))
            for allowance in allowances
        }
        for allowance, line in lines.items():
            line.allowance = allowance  # a changed concurrency keeps its name
        parent = self._root
        keys: list[Group | Branch] = [group, *branches]
        for key in keys:
            if key not in parent.children:
                needs = _Needs(group, [*parent.value.lines, *[lines[each] for each in key.allowances]])
                parent.add_child(key, needs, next(self._sequence), is_leaf=False)
            parent = parent.children[key]
        leaf = parent.add_child(lane, _Needs(group, list(lines.values())), next(self._sequence), is_leaf=True)
        self._leaves[lane] = leaf
        for line in leaf.value.lines:
            line.lanes[leaf] = None

    def remove(self, lane: LaneT) -> None:
        leaf = self._leaves.pop(lane)
        leaf.remove()
        for line in leaf.value.lines:
            self._end_precedence(line, leaf)
            del line.lanes[leaf]
            lines_by_depth = self._lines[line.allowance.name]
            if not line.lanes:
                del lines_by_depth[leaf.value.group.depth]
            if not lines_by_depth:
                del self._lines[line.allowance.name]
        if not self._leaves:
            self._timers.clear()

    def _restore_candidates(self, line: _Line) -> None:
        while line.set_aside:
            line.set_aside.pop().restore()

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
        self._free(freed)
        while self.next_due_at <= now:
            _, _, line = heappop(self._timers)
            self._restore_candidates(line)

    def choose_lanes(self, max_count: int, room_by_queue: Mapping[str, int], default_room: int) -> dict[LaneT, int]:
        """Return the lanes of this pass's next turns, with their shares of their queue's room, in jobs.

        A lane is returned again until `block` or `end_turn` is called for it.
        """
        nodes = [
            node
            for group in list(self._root.candidates)
            if (queue := group.value.group.queue) not in self._unserved_queues and room_by_queue.get(queue) != 0
            for node in self._list_open_children(group, max_count)
        ]
        shares: dict[LaneT, int] = {}
        for node in sorted(nodes, key=get_ticket)[:max_count]:
            queue = node.value.group.queue
            rival_count = sum(len(each.candidates) for each in self._root.candidates if each.value.group.queue == queue)
            shares |= self._divide_turn(node, max(1, room_by_queue.get(queue, default_room) // rival_count))
        return shares

    def get_permitted_turn_seconds(self, lane: LaneT) -> float | None:
        """Return the time between two of a lane's jobs if it gets its share of each rate; None unless it has only rates."""
        lines = self._leaves[lane].value.lines
        if not lines or not all(line.allowance.is_rate for line in lines):
            return None
        return max(line.allowance.interval_ms * len(line.lanes) for line in lines) / 1000

    def _divide_turn(self, node: _Node, size: int) -> dict[LaneT, int]:
        if node.is_leaf:
            return {cast("LaneT", node.key): size}
        size = min(size, node.value.turn_size)
        node.value.turn_size = 2 * size
        children = self._list_open_children(node, size)
        shares: dict[LaneT, int] = {}
        for child in children:
            shares |= self._divide_turn(child, size // len(children))
        return shares

    def _list_open_children(self, parent: _Node, max_count: int) -> list[_Node]:
        """Return the first children that have a lane which is due, and set aside the blocked ones among them."""
        chosen: list[_Node] = []
        index = 0
        while len(chosen) < max_count and index < len(parent.candidates):
            node = parent.candidates[index]
            closed = self._list_closed_lines(node)
            if node.ticket > self._pass_end_ticket or any(line in parent.value.lines for line in closed):
                break  # the same is true of all higher tickets
            if closed:
                self._set_aside(node, closed[0])
            elif node.is_leaf or self._list_open_children(node, 1):
                chosen.append(node)
            index += node in parent.candidates[index : index + 1]
        return chosen

    def _list_closed_lines(self, node: _Node) -> list[_Line]:
        return [
            line
            for line in node.value.lines
            if line.blocked_until > self._now or (node.is_leaf and self._must_leave_unused(line, node))
        ]

    def _set_aside(self, node: _Node, line: _Line) -> None:
        node.set_aside()
        line.set_aside.add(node)
        if line.blocked_until <= self._now:  # a refusal already has its timer
            heappush(self._timers, (self._precedences[line].until, next(self._sequence), line))

    def find_blocker(self, lane: LaneT) -> Allowance | None:
        return next((line.allowance for line in self._list_closed_lines(self._leaves[lane])), None)

    def block(self, lane: LaneT, allowance_name: str, until: float) -> None:
        """Record a refusal, which stands for all lanes of this depth. Does nothing if the lane has been removed."""
        leaf = self._leaves.get(lane)
        if leaf is None:
            return
        blocker = self._lines[allowance_name][leaf.value.group.depth]
        blocker.blocked_until = until
        heappush(self._timers, (until, next(self._sequence), blocker))
        for node in leaf.iter_path():
            if blocker in node.value.lines:
                node.value.turn_size = MIN_BRANCH_TURN_SIZE
        for line in leaf.value.lines:
            if line.estimate_turn_seconds(self._now) < blocker.estimate_turn_seconds(self._now):
                self._end_precedence(line, leaf)

    def forget_refusals(self) -> None:
        self._free(list(self._lines))

    def _free(self, allowance_names: Iterable[str]) -> None:
        for name in allowance_names:
            for line in self._lines.get(name, {}).values():
                line.blocked_until = -math.inf
                self._restore_candidates(line)

    def end_turn(self, lane: LaneT) -> None:
        """Move a lane whose allowances were reserved behind all others. Does nothing if it has been removed."""
        leaf = self._leaves.get(lane)
        if leaf is None:
            return
        for line in leaf.value.lines:
            line.last_turn_seconds = self._now - line.last_turn_at
            line.last_turn_at = self._now
            line.highest_served_ticket = max(line.highest_served_ticket, leaf.ticket)
            if (first := next(iter(line.lanes))) is not leaf:
                self._give_precedence_if_starving(first, line)
        for line in leaf.value.lines:
            self._end_precedence(line, leaf)
            line.lanes.move_to_end(leaf)
        for node in leaf.iter_path():
            node.draw(next(self._sequence))

    # --- precedence ---------------------------------------------------------------------------------------------------

    def list_allowances_with_precedence(self) -> list[Allowance]:
        return [line.allowance for line, precedence in self._precedences.items() if precedence.until > self._now]

    def _give_precedence_if_starving(self, leaf: _Node, missed: _Line) -> None:
        """Give a lane precedence if it is starving, after a later lane has just used the allowance `missed`.

        Waiting for an allowance that earlier lanes use is fair. The lane starves only if later lanes have also used
        every allowance that blocks it now.
        """
        blockers = [line for line in leaf.value.lines if line is not missed and line.blocked_until > self._now]
        is_starving = bool(blockers) and all(line.highest_served_ticket > leaf.ticket for line in blockers)
        if not is_starving or leaf.value.group.queue in self._unserved_queues:
            return
        slowest = max(missed, *blockers, key=lambda line: line.estimate_turn_seconds(self._now))
        if not self._must_leave_unused(slowest, leaf):
            until = self._now + PRECEDENCE_TURNS * slowest.estimate_turn_seconds(self._now)
            self._precedences[slowest] = _Precedence(leaf.ticket, until)

    def _must_leave_unused(self, line: _Line, leaf: _Node) -> bool:
        """Return whether a lower ticket has precedence at the line. Two lanes therefore never wait for each other."""
        precedence = self._precedences.get(line)
        return precedence is not None and precedence.ticket < leaf.ticket and precedence.until > self._now

    def _end_precedence(self, line: _Line, owner: _Node) -> None:
        if line in self._precedences and self._precedences[line].ticket == owner.ticket:
            del self._precedences[line]
            self._restore_candidates(line)
