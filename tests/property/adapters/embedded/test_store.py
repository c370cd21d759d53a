"""Model-based tests of the embedded store, including expiry, which the contract suite's model omits."""

from collections.abc import Coroutine
from typing import Any, NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from meshq.adapters.clock import ManualClock
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.delivery.idempotency import IdempotencyKey, RetentionLimits
from meshq.interfaces import ClaimState, IdempotencyClaim, RequestRecord

RETENTION = RetentionLimits(
    max_bytes=10,
    result_ttl=4.0,
    tombstone_ttl=6.0,
    max_tombstones=2,
)
LEASE, WINDOW, ACCEPTED, LEAD = 3.0, 7.0, 9.0, 2.0


class ModelEntry(NamedTuple):
    """A model value with its expiry time. It counts against the size quota and, if a tombstone, their limit."""

    value: Any
    until: float
    size: int = 0
    tombstone: bool = False


class StoreModel:
    """A reference store: one dictionary, which is fully scanned for expired entries on every operation."""

    def __init__(self) -> None:
        self.now = 0.0
        self.entries: dict[tuple[str, str], ModelEntry] = {}

    def get(self, kind: str, name: str) -> Any:
        self.entries = {k: kept for k, kept in self.entries.items() if kept.until > self.now}
        return self.entries[kind, name].value if (kind, name) in self.entries else None

    def put(self, kind: str, name: str, value: Any, seconds: float, size: int = 0, tombstone: bool = False) -> None:
        self.entries[kind, name] = ModelEntry(value, self.now + seconds, size, tombstone)

    def fits(self, content: bytes, kind: str) -> bool:
        """Return whether the content fits the quota. Keys and results belong to different services."""
        total = sum(kept.size for kept in self.entries.values())
        own = sum(kept.size for (of, _), kept in self.entries.items() if of == kind)
        return bool(content) and own + len(content) <= 3 * (RETENTION.max_bytes - total - len(content))

    def claim_key(self, scope: str, digest: str, owner: str) -> IdempotencyClaim:
        known = self.get("once", scope)
        if known is None or known == (digest, owner, None):
            self.put("once", scope, (digest, owner, None), LEASE)
            return IdempotencyClaim(ClaimState.NEW)
        if known[0] != digest:
            return IdempotencyClaim(ClaimState.REUSED)
        claim: IdempotencyClaim | None = known[2]
        return claim or IdempotencyClaim(
            ClaimState.RUNNING, expires_at_ms=round(1000 * self.entries["once", scope].until)
        )

    def complete_key(self, scope: str, digest: str, owner: str, content: bytes) -> None:
        if self.get("once", scope) in (None, (digest, owner, None)):
            fits = self.fits(content, "once")
            claim = (
                IdempotencyClaim(ClaimState.DONE, content)
                if fits
                else IdempotencyClaim(ClaimState.NOT_STORED, status=200)
            )
            self.put("once", scope, (digest, "", claim), WINDOW, len(content) * fits)

    def release_key(self, scope: str, digest: str, owner: str) -> None:
        if self.get("once", scope) == (digest, owner, None):
            del self.entries["once", scope]

    def record_accepted(self, message_id: str) -> None:
        if self.get("call", message_id) is None:
            self.put("call", message_id, RequestRecord(None, "o"), ACCEPTED)

    def put_result(self, message_id: str, content: bytes) -> None:
        known = self.get("call", message_id)
        if known is None or known == RequestRecord(None, "o"):
            if self.fits(content, "result"):
                self.put("result", message_id, content, RETENTION.result_ttl, len(content))
            self.put("over", message_id, True, RETENTION.result_ttl)
            more = sum(kept.tombstone for kept in self.entries.values()) < RETENTION.max_tombstones
            seconds = RETENTION.result_ttl + RETENTION.tombstone_ttl * more
            self.put("call", message_id, "completed", seconds, tombstone=more)

    def get_request(self, message_id: str) -> RequestRecord | None:
        known: Any = self.get("call", message_id)
        if known != "completed":
            return known
        if not self.get("over", message_id):
            return RequestRecord(None, "o", expired=True)
        result = self.get("result", message_id)
        return RequestRecord(result, "o", status=None if result else 200)

    def acquire_lease(self, owner: str) -> bool:
        if self.get("lead", "x") not in (None, owner):
            return False
        self.put("lead", "x", owner, LEAD)
        return True


def run_without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine synchronously. The in-memory store never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waited")


names, owners, contents = st.sampled_from("pqr"), st.sampled_from("ab"), st.sampled_from([b"", b"abc", b"defgh"])
steps = st.one_of(
    st.tuples(st.just("claim_key"), names, st.sampled_from("dde"), owners),
    st.tuples(st.just("complete_key"), names, st.sampled_from("dde"), owners, contents),
    st.tuples(st.just("release_key"), names, st.sampled_from("dde"), owners),
    st.tuples(st.just("record_accepted"), names),
    st.tuples(st.just("put_result"), names, contents),
    st.tuples(st.just("get_request"), names),
    st.tuples(st.just("acquire_lease"), owners),
    st.tuples(st.just("wait"), st.sampled_from([0.5, 1.0, 2.0, 4.0])),
)


@given(st.lists(steps, max_size=80))
def test_embedded_store_matches_model_as_time_passes(actions: list[Any]) -> None:
    clock = ManualClock(mesh_ms=0)
    model, store = StoreModel(), EmbeddedStore(clock, retention=RETENTION)
    for name, *args in actions:
        seen: Coroutine[Any, Any, Any]
        match name:
            case "claim_key":
                scope, digest, owner = args
                seen = store.claim_key(IdempotencyKey("o", scope, digest), owner, LEASE)
            case "complete_key":
                scope, digest, owner, content = args
                seen = store.complete_key(IdempotencyKey("o", scope, digest), owner, content, 200, WINDOW)
            case "release_key":
                scope, digest, owner = args
                seen = store.release_key(IdempotencyKey("o", scope, digest), owner)
            case "record_accepted":
                seen = store.record_accepted("c", "o", args, ACCEPTED)
            case "put_result":
                ident, content = args
                seen = store.put_result("c", ident, "o", content, 200)
            case "get_request":
                seen = store.get_request("c", *args)
            case "acquire_lease":
                seen = store.acquire_lease("x", *args, LEAD)
            case "wait":
                clock.advance(*args)
                model.now += args[0]
                continue
        assert run_without_loop(seen) == getattr(model, name)(*args), (name, args)
