"""`ports.Store` on Redis: the registry's server, with a connection of its own.

    meshq:<mesh>:once:{<called>}:<scope>     an idempotency key: `find` in lua/store/each.lua
    meshq:<mesh>:once:{<called>}:<scope>:<digest>:left    a note for the next attempt with this key: free.lua
    meshq:<mesh>:once:{<called>}:<scope>:<id>:response    a large response, for which the key stores `@<status>:<id>`
    meshq:<mesh>:req:{<caller>}:<id>         a durable call: accepted.lua
    meshq:<mesh>:result:{<caller>}:<id>      its result
    meshq:<mesh>:claim:{<called>}:<id>       whether the call has started or was cancelled: start.lua
    meshq:<mesh>:claim:{<called>}:<id>:try   the last attempt while another follows: `<attempt> <status> <next time>`
    meshq:<mesh>:lead:{<name>}, meshq:<mesh>:offset:{<name>}
    meshq:<mesh>:spent:{<service>}:<name>    an account: the time at which it reaches 0
    meshq:<mesh>:{room}:bytes, …:bytes:<service>, meshq:<mesh>:{room}:tombstones    how much is kept: room.lua

In a cluster only keys with the same {...} are on one server. So room is reserved first, and the content is written
afterwards. If the write fails, the room stays reserved until it expires. Content is counted for up to ten minutes
longer than it is kept (room.lua). So the limit holds, but some room may lie unused.

Large responses and results are transferred one at a time, on a second connection that is opened on first use. In a
shared round trip they would delay all other operations, and concurrent reads would exceed the size limit of a reply.

Everything expires by Redis's own clock."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Any
from uuid import uuid4

from meshq.adapters.redis.batching import RedisTurns
from meshq.adapters.redis.connection import Tls
from meshq.adapters.redis.url import Password, parse
from meshq.core.delivery.idempotency import LARGE_RESPONSE_BYTES, WINDOW, Keeping, Key, kept_answer, response_quota
from meshq.interfaces import LastTry, Once, OnceState, RequestRecord, StoreAway

logger = logging.getLogger(__name__)

CALL_SECONDS = 1.0
"""The timeout of one operation; `done` and `completed` may take twice as long. While Redis is known to be away,
operations fail at once."""
TRANSFER_TIMEOUT_FACTOR = 10
"""How many times longer the transfer of a large response may take."""
REFERENCE = b"@"
"""Starts a reference to a large response. An encoded response starts with a hex digit."""
ROOM, BYTES = "room", "bytes"
EVICTED = "Redis was full and deleted keys, so meshq cannot know whether this call was handled before: set the server's maxmemory-policy to noeviction"


class RedisStore:
    """`ports.Store`. An invalid URL raises ValueError. `tls` is the same as for RedisRegistry."""

    def __init__(
        self,
        url: str,
        mesh: str,
        *,
        tls: Tls | None = None,
        password: Password | None = None,
        keeping: Keeping | None = None,
        seconds: float = CALL_SECONDS,
    ) -> None:
        self._turns = RedisTurns(parse(url, password), seconds, tls)
        self._transfers = RedisTurns(parse(url, password), seconds * TRANSFER_TIMEOUT_FACTOR, tls)
        self._transfer_lock = asyncio.Lock()
        self._prefix = f"meshq:{mesh}"
        self._keeping = keeping or Keeping()

    async def open(self) -> None:
        """Check whether Redis answers. If not, a probe waits for it in the background."""
        await self._turns.open()

    async def close(self) -> None:
        await self._turns.close()
        await self._transfers.close()

    async def once(self, key: Key, owner: str, lease: float, lost_ms: int = 0) -> Once:
        args = (key.digest, key.each, owner, _ms(lease), lost_ms)
        ((state, *more),) = await self._turns.call("once", key.service, self._once(key), args)
        if state == b"evicted":
            raise StoreAway(EVICTED)
        match OnceState(state.decode()):
            case OnceState.DONE if more[0].startswith(REFERENCE):
                status, _, response_id = more[0].removeprefix(REFERENCE).decode().partition(":")
                (answer,) = await self._transfer("get", key.service, [self._response_key(key, response_id)], ())
                return Once(OnceState.DONE, answer) if answer else Once(OnceState.NOT_KEPT, status=int(status))
            case OnceState.DONE:
                return Once(OnceState.DONE, answer=more[0])
            case OnceState.NOT_KEPT:
                return Once(OnceState.NOT_KEPT, status=more[0])
            case OnceState.RUNNING:
                return Once(OnceState.RUNNING, until_ms=more[0])
            case OnceState.NEW:
                return Once(OnceState.NEW, left=more[0].decode())
            case known:
                return Once(known)

    async def done(self, key: Key, owner: str, answer: bytes, status: int, window: float) -> None:
        quota = response_quota(len(answer), self._keeping.room)
        room = [(BYTES, len(answer), window, quota)] if kept_answer(answer) else []
        taken = await self._take(room, key.service)
        kept, response_id = answer if taken == [True] else b"", ""
        if len(kept) > LARGE_RESPONSE_BYTES:
            response_id = uuid4().hex
            try:
                await self._transfer("put", key.service, [self._response_key(key, response_id)], (kept, _ms(window)))
                kept = b"%b%d:%b" % (REFERENCE, status, response_id.encode())
            except StoreAway as error:  # the key is still completed, or a duplicate would be processed again
                logger.warning("failed to store a response of %d bytes: %s; storing only its status", len(kept), error)
                kept = b""
        args = (key.digest, key.each, owner, status, kept, _ms(window))
        (stored,) = await self._turns.call("done", key.service, self._once(key), args)
        if not (stored and kept):
            self._give_back(room, taken, key.service)
            if response_id:  # nothing refers to the response, so it expires immediately
                self._turns.tell("put", key.service, [self._response_key(key, response_id)], (b"", 1))

    async def _transfer(self, script: str, slot: str, keys: Sequence[str], args: Sequence[Any]) -> list[Any]:
        async with self._transfer_lock:
            return await self._transfers.call(script, slot, keys, args)

    def _response_key(self, key: Key, response_id: str) -> str:
        return f"{self._once(key)[0]}:{response_id}:response"

    async def free(self, key: Key, owner: str, left: str = "") -> None:
        args = (key.digest, key.each, owner, left, _ms(WINDOW))
        await self._turns.call("free", key.service, self._once(key), args)

    async def accepted(self, caller: str, called: str, ids: Sequence[str], keep: float) -> None:
        if ids:
            keys = [f"{self._prefix}:req:{{{caller}}}:{ident}" for ident in ids]
            await self._turns.call("accepted", caller, keys, [called, _ms(keep)] * len(ids), len(ids))

    async def completed(self, caller: str, ident: str, called: str, result: bytes, status: int) -> None:
        keeping = self._keeping
        known = keeping.result + keeping.tombstone
        room = [("tombstones", 1, known, keeping.tombstones)]
        if kept_answer(result):
            room.append((BYTES, len(result), keeping.result, keeping.room))
        taken = await self._take(room, caller)
        kept = result if taken[1:] == [True] else b""
        args = (called, status, kept, _ms(keeping.result), _ms(known if taken[0] else keeping.result))
        call = self._transfer if len(kept) > LARGE_RESPONSE_BYTES else self._turns.call
        reply = call("completed", caller, self._request(caller, ident), args)
        claim = self._claim(called, ident)
        self._turns.tell("settled", called, [claim, f"{claim}:try"], (_ms(keeping.settled),))
        (stored,) = await reply
        if not stored:
            self._give_back(room, taken, caller)

    async def request(self, caller: str, ident: str) -> RequestRecord | None:
        keys = self._request(caller, ident)
        (known,) = await self._turns.call("request", caller, keys, (LARGE_RESPONSE_BYTES,))
        if known is True:  # the result is large
            (known,) = await self._transfer("request", caller, keys, (0,))
        if not known:
            return None
        called, status, over, result = known
        if over or result or status is False:
            return RequestRecord(result or None, called.decode(), expired=over)
        return RequestRecord(None, called.decode(), status=status)

    async def start(self, called: str, ids: Sequence[str]) -> list[bool]:
        if not ids:
            return []
        keys = [self._claim(called, ident) for ident in ids]
        return await self._turns.call("start", called, keys, [_ms(self._keeping.started)] * len(ids), len(ids))

    async def cancel(self, called: str, ident: str) -> bool:
        args = (_ms(self._keeping.cancelled),)
        (cancelled,) = await self._turns.call("cancel", called, [self._claim(called, ident)], args)
        return bool(cancelled)

    async def tried(self, called: str, ident: str, tried: LastTry, keep: float) -> None:
        text = f"{tried.attempt} {tried.status or 0} {tried.next_ms}"
        await self._turns.call("put", called, [f"{self._claim(called, ident)}:try"], (text, _ms(keep)))

    async def last_try(self, called: str, ident: str) -> LastTry | None:
        (known,) = await self._turns.call("get", called, [f"{self._claim(called, ident)}:try"])
        if not known:
            return None
        attempt, status, next_ms = map(int, known.split())
        return LastTry(attempt, status or None, next_ms)

    async def lead(self, name: str, owner: str, seconds: float) -> bool:
        (leads,) = await self._turns.call("lead", name, [f"{self._prefix}:lead:{{{name}}}"], (owner, _ms(seconds)))
        return bool(leads)

    async def put_offset(self, name: str, offset: int, keep: float | None = None) -> None:
        args = (str(offset), 0 if keep is None else _ms(keep))
        await self._turns.call("put", name, [f"{self._prefix}:offset:{{{name}}}"], args)

    async def offset(self, name: str) -> int | None:
        (known,) = await self._turns.call("get", name, [f"{self._prefix}:offset:{{{name}}}"])
        return int(known) if known else None

    async def spend(self, service: str, seconds: Mapping[str, float]) -> Mapping[str, float]:
        if not seconds:
            return {}
        keys = [f"{self._prefix}:spent:{{{service}}}:{name}" for name in seconds]
        spent = await self._turns.call("spend", service, keys, [each * 1000 for each in seconds.values()], len(keys))
        return {name: ms / 1000 for name, ms in zip(seconds, spent, strict=True)}

    async def _take(self, room: list[tuple[str, int, float, int]], service: str) -> list[Any]:
        """Try to reserve room for `service`. Each entry is (kind, amount, seconds, limit). Returns whether there was
        room for each."""
        if not room:
            return []
        args = [arg for _, amount, keep, most in room for arg in (amount, _ms(keep), most)]
        keys = [key for of, *_ in room for key in self._room(of, service)]
        return await self._turns.call("room", ROOM, keys, args, len(room))

    def _give_back(self, room: list[tuple[str, int, float, int]], taken: list[Any], service: str) -> None:
        for (of, amount, keep, most), was in zip(room, taken, strict=True):
            if was:
                self._turns.tell("room", ROOM, self._room(of, service), (-amount, _ms(keep), most))

    def _room(self, of: str, service: str) -> list[str]:
        """The counters for the whole mesh and for the service. Kinds without a per-service share get the mesh's counter
        twice."""
        whole = f"{self._prefix}:{{{ROOM}}}:{of}"
        return [whole, f"{whole}:{service}" if of == BYTES else whole]

    def _once(self, key: Key) -> list[str]:
        """The key for all calls in the scope, the key for this call's digest alone, and the key of the note that an
        attempt leaves for the next one."""
        name = f"{self._prefix}:once:{{{key.service}}}:{key.scope}"
        return [name, f"{name}:{key.digest}", f"{name}:{key.digest}:left"]

    def _claim(self, called: str, ident: str) -> str:
        return f"{self._prefix}:claim:{{{called}}}:{ident}"

    def _request(self, caller: str, ident: str) -> list[str]:
        return [f"{self._prefix}:{of}:{{{caller}}}:{ident}" for of in ("req", "result")]


def _ms(seconds: float) -> int:
    return max(1, round(seconds * 1000))
