"""A tree whose nodes know which of their children have a leaf that can take a turn, in the order of their tickets."""

from bisect import bisect_left, insort
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter

get_ticket = attrgetter("ticket")


@dataclass(slots=True, eq=False)
class Node[ValueT]:
    """Setting a node aside hides all leaves below it, whatever their number."""

    value: ValueT
    key: Hashable = None
    ticket: int = 0
    is_leaf: bool = False
    parent: Node[ValueT] | None = None
    children: dict[Hashable, Node[ValueT]] = field(default_factory=dict)
    candidates: list[Node[ValueT]] = field(default_factory=list)
    """The children that lead to a leaf, and are not set aside."""
    _is_set_aside: bool = False
    _is_candidate: bool = False

    def add_child(self, key: Hashable, value: ValueT, ticket: int, *, is_leaf: bool) -> Node[ValueT]:
        child = self.children[key] = Node(value, key, ticket, is_leaf, parent=self)
        child.restore()
        return child

    def remove(self) -> None:
        """Remove this node, and the ancestors that it leaves empty."""
        if (parent := self.parent) is not None:
            self.set_aside()
            self.parent = None
            del parent.children[self.key]
            if not parent.children:
                parent.remove()

    def iter_path(self) -> Iterator[Node[ValueT]]:
        """Yield this node and its ancestors, without the root."""
        node = self
        while node.parent is not None:
            yield node
            node = node.parent

    def draw(self, ticket: int) -> None:
        self.set_aside()
        self.ticket = ticket
        self.restore()

    def set_aside(self) -> None:
        self._is_set_aside = True
        self._update_ancestors()

    def restore(self) -> None:
        self._is_set_aside = False
        self._update_ancestors()

    def _update_ancestors(self) -> None:
        is_candidate = not self._is_set_aside and (self.is_leaf or bool(self.candidates))
        if self.parent is None or is_candidate == self._is_candidate:
            return
        self._is_candidate = is_candidate
        if is_candidate:
            insort(self.parent.candidates, self, key=get_ticket)
        else:
            del self.parent.candidates[bisect_left(self.parent.candidates, self.ticket, key=get_ticket)]
        self.parent._update_ancestors()
