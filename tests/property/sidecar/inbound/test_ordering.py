"""Per-key ordering: `KeyQueues` checked against a reference model."""

from collections import defaultdict

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from meshq.core.delivery.key_queues import KeyQueues

keys = st.sampled_from(["", "a", "b", "customer 17"])


class KeyQueuesModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.key_queues = KeyQueues[int]()
        self.waiting: dict[str, list[int]] = defaultdict(list)
        """The items of each key, in arrival order. The first is the active one."""
        self.running: dict[str, int] = {}
        self.count = 0

    @rule(key=keys)
    def enqueue(self, key: str) -> None:
        self.count += 1
        starts_now = self.key_queues.enqueue(key, self.count)
        assert starts_now is (not self.waiting[key]), "one of a key at a time"
        self.waiting[key].append(self.count)
        if starts_now:
            self.running[key] = self.count

    @precondition(lambda self: self.running)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        key = data.draw(st.sampled_from(sorted(self.running)))
        self.waiting[key].pop(0)
        next_item = self.key_queues.release(key)
        assert next_item == (self.waiting[key][0] if self.waiting[key] else None), "first come, first served"
        if next_item is None:
            del self.running[key]
        else:
            self.running[key] = next_item

    @invariant()
    def idle_keys_are_removed(self) -> None:
        assert len(self.key_queues) == len(self.running)


TestKeyQueues = KeyQueuesModel.TestCase
