"""Implements `Context.step`, `Context.wait` and `Context.wait_any` with a job's values.

A wait for a missing value ends the attempt. It raises `JobSuspended` through the handler, and
`meshq.sdk.middleware` responds with the `WaitProblem` that it has left in `Context.raised_problem`.

A mistake that every attempt would repeat fails the job without a retry, even if the handler catches the exception.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from hashlib import blake2s
from types import CoroutineType
from typing import TYPE_CHECKING, Any, NoReturn

from meshq.core.delivery.waits import MAX_AWAITED_NAMES
from meshq.core.parsing.units import parse_duration_ms
from meshq.sdk.bodies import InvalidBodyError
from meshq.sdk.errors import (
    CANCELLED_CODE,
    HANDLER_FAILED_CODE,
    CallError,
    JobSuspended,
    Problem,
    WaitProblem,
)
from meshq.sdk.events import Published
from meshq.sdk.job import Job
from meshq.sdk.job_values import NULL, OwnValues, check_name, decode_value, encode_value
from meshq.sdk.propagation import call_in, current_step
from meshq.sdk.step_coverage import StepCoverage
from meshq.sdk.sync import SyncJob
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport.loop_thread import LoopThread, get_running_loop_or_none

if TYPE_CHECKING:
    from meshq.sdk.context import Context
    from meshq.sdk.mesh import Mesh

logger = logging.getLogger(__name__)

QUIET_ITERATIONS = 20
"""For how many event loop iterations no step may start before a wait ends the attempt.

A task needs a few to get from one step to the next through `asyncio.gather` or a `TaskGroup`.
"""
MAX_SPELLED_CHOICE_LENGTH = 150


class Steps:
    """The steps and waits of one run of a job's handler. Only the handler's event loop changes its state.

    `step`, `wait` and `wait_any` return a coroutine or, in a thread without an event loop, block for the result.
    """

    def __init__(self, context: Context, mesh: Mesh, loop: LoopThread) -> None:
        self._context = context
        self._loop = loop
        self._coverage = context.step_coverage or StepCoverage()
        self._values = OwnValues(mesh, context.message_id, self._has_ended)
        self._step_names: set[str] = set()
        self._failures: dict[str, BaseException] = {}
        """The exception of each step whose latest try has failed."""
        self._awaited_names: set[str] = set()
        self._used_waits: set[str] = set()
        """The name of each `wait`, and the name under which each `wait_any` saves its choice."""
        self._pending_timeouts_ms: dict[str, int] = {}
        """The missing values of the waits that are letting the running steps finish."""
        self._busy_count = 0
        self._activity_count = 0
        self._idle_event = asyncio.Event()

    def step(self, name: str, function: Callable[..., Any], args: tuple[Any, ...], returns: Any) -> Any:
        """See `Context.step`."""
        if get_running_loop_or_none() is not None:
            return self._complete("step", partial(self._run_step, name, function, args, returns))
        return call_in(self._context, partial(self._run_blocking_step, name, function, args, returns))

    def wait(self, name: str, timeout: Seconds, returns: Any) -> Any:
        """See `Context.wait`."""
        return self._complete("wait", partial(self._wait, name, timeout, returns, self._coverage.get_enclosing_steps()))

    def wait_any(self, timeouts: Mapping[str, Seconds]) -> Any:
        """See `Context.wait_any`."""
        return self._complete("wait_any", partial(self._wait_any, timeouts, self._coverage.get_enclosing_steps()))

    def check_checkpoint(self) -> None:
        """Fail if the current step saves a checkpoint that its derived keys do not cover.

        A resumed step would skip calls, and get their stored responses for later, identical calls.
        """
        if self._context.nested.has_foreign_checkpoint:
            self._fail(
                f"the step {current_step.get()!r} saves a checkpoint that was loaded outside it: "
                "load and save the checkpoint in the same step, or both outside steps"
            )

    def _complete(self, method: str, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        if get_running_loop_or_none() is None:
            return call_in(self._context, partial(self._loop.run, work))
        coroutine = work()
        assert isinstance(coroutine, CoroutineType)
        coroutine.__qualname__ = f"ctx.{method}"
        self._context.nested.track_call(coroutine)
        return coroutine

    # --- Steps ---

    async def _run_step(self, name: str, function: Callable[..., Any], args: tuple[Any, ...], returns: Any) -> Any:
        text = await self._start_step(name, function)
        if text is None:
            try:
                with current_step.set(name):
                    result = function(*args)
                    if inspect.isawaitable(result):
                        result = await result
                text = await self._save_step(name, result)
            except BaseException as error:
                await self._end_step(name, error)
                raise
        return self._decode(name, text, returns)

    def _run_blocking_step(self, name: str, function: Callable[..., Any], args: tuple[Any, ...], returns: Any) -> Any:
        text = self._loop.run(partial(self._start_step, name, function))
        if text is None:
            try:
                with current_step.set(name):
                    result = function(*args)
                    if inspect.isawaitable(result):
                        result = self._loop.run(partial(_await, result))
                text = self._loop.run(partial(self._save_step, name, result))
            except BaseException as error:
                self._loop.run(partial(self._end_step, name, error))
                raise
        return self._decode(name, text, returns)

    async def _start_step(self, name: str, function: object) -> bytes | None:
        """Return the step's saved result. With None, the step is running until `_end_step`."""
        if inspect.iscoroutine(function):
            function.close()
        self._check_running()
        self._check_name(name)
        if not callable(function):
            self._fail(
                f"the step {name!r} needs a function: write ctx.step(name, f, x) instead of ctx.step(name, f(x))"
            )
        if name in self._awaited_names:
            self._fail(_describe_shared_name(name))
        if name in self._step_names and name not in self._failures:
            self._fail(f"the handler has already run the step {name!r}: in a loop, add a number or an ID to the name")
        self._step_names.add(name)
        if self._failures.pop(name, None) is not None:
            self._restart_step(name)
        self._coverage.start_step(name)
        self._add_activity(1)
        try:
            text = (await self._values.load()).get(name)
        except BaseException as error:
            await self._end_step(name, error)
            raise
        if text is not None:
            await self._end_step(name, error=None)
        return text

    def _restart_step(self, name: str) -> None:
        """Let a failed step run again as it would in another attempt."""
        self._step_names -= self._coverage.list_ended_steps_within(name)
        self._context.nested.restart_step(name)
        self._context._reset_output(name)

    async def _save_step(self, name: str, result: Any) -> bytes:
        try:
            text = encode_value(_replace_handles(result))
        except (TypeError, RecursionError) as error:
            self._fail(
                f"the result of the step {name!r} cannot be saved ({error}): return JSON, a model or a dataclass"
            )
        await self._context._flush_output()  # a saved step never emits its output again
        text = await self._save(name, text)
        await self._end_step(name, error=None)
        return text

    async def _end_step(self, name: str, error: BaseException | None) -> None:
        """Record a step's outcome. This never suspends, and is async so that a thread can run it on the event loop."""
        if error is not None:
            self._failures[name] = error
        self._coverage.end_step(name, is_saved=error is None)
        self._add_activity(-1)

    # --- Waits ---

    async def _wait(self, name: str, timeout: Seconds, returns: Any, enclosing_steps: tuple[str, ...]) -> Any:
        self._check_name(name)
        timeouts_ms = self._start_wait(name, {name: timeout}, enclosing_steps)
        text = (await self._load()).get(name)
        if text is None:
            await self._suspend(timeouts_ms)
        return None if text == NULL else self._decode(name, text, returns)

    async def _wait_any(self, timeouts: Mapping[str, Seconds], enclosing_steps: tuple[str, ...]) -> Any:
        if not (isinstance(timeouts, Mapping) and timeouts):
            self._fail("wait_any needs a timeout for each name, as in {'approval': '7d', 'reminder': '1d'}")
        choice_name = _name_choice([self._check_name(name) for name in timeouts])
        timeouts_ms = self._start_wait(choice_name, timeouts, enclosing_steps)
        values = await self._load()
        if choice_name not in values:
            # The order of arrival is not stored. A signal goes before a timeout, and a short timeout before a long one.
            ranks = {name: ms + 1 if values[name] == NULL else 0 for name, ms in timeouts_ms.items() if name in values}
            if not ranks:
                await self._suspend(timeouts_ms)
            with self._busy():
                await self._save(choice_name, encode_value(min(ranks, key=ranks.__getitem__)))
        return self._decode(choice_name, values[choice_name], str)

    def _start_wait(
        self, key: str, timeouts: Mapping[str, Seconds], enclosing_steps: tuple[str, ...]
    ) -> dict[str, int]:
        """Check that the handler may wait here, and return the timeouts in milliseconds."""
        self._check_running()
        names = " or ".join(map(repr, timeouts))
        if enclosing_steps:
            self._fail(
                f"the step {enclosing_steps[0]!r} waits for {names}, and would start again when the job resumes: "
                "wait between two steps"
            )
        if key in self._used_waits:
            self._fail(
                f"the handler has already waited for {names}, and would get the same value at once: "
                "in a loop, add a number or a date to the name"
            )
        for name in self._step_names.intersection(timeouts):
            self._fail(_describe_shared_name(name))
        self._check_coverage()
        try:
            timeouts_ms = {name: _to_timeout_ms(timeout) for name, timeout in timeouts.items()}
        except TypeError, ValueError:
            self._fail(
                f"the wait for {names} needs a timeout of up to 366 days: seconds, a timedelta, or text like '7d'"
            )
        self._check_name_count(timeouts_ms)
        self._used_waits.add(key)
        self._awaited_names.update(timeouts)
        return timeouts_ms

    async def _suspend(self, timeouts_ms: dict[str, int]) -> NoReturn:
        """Let the running steps finish, and end the attempt. Concurrent waits end it together."""
        earlier_failures = self._failures.copy()
        for name, timeout_ms in timeouts_ms.items():
            self._pending_timeouts_ms.setdefault(name, timeout_ms)
        try:
            await self._wait_until_quiet()
            self._check_running()
            for name, error in self._failures.items():
                # That is the outcome of this attempt, which may deserve a retry.
                is_new = error is not earlier_failures.get(name) and isinstance(error, Exception)
                if is_new and not self._coverage.is_covered(name):
                    raise error
            await self._context.nested.check_all_awaited()
            self._check_coverage()
            self._check_name_count(self._pending_timeouts_ms)
            self._warn_about_failed_steps()
            self._context.raised_problem = WaitProblem(self._pending_timeouts_ms)
        finally:
            for name in timeouts_ms:
                self._pending_timeouts_ms.pop(name, None)
        self._coverage.ending = JobSuspended()
        raise JobSuspended

    async def _wait_until_quiet(self) -> None:
        seen_count = -1
        while self._busy_count or seen_count != self._activity_count:
            if self._busy_count:
                await self._idle_event.wait()
            seen_count = self._activity_count
            for _ in range(QUIET_ITERATIONS):
                await asyncio.sleep(0)

    def _check_coverage(self) -> None:
        match self._coverage.find_uncovered_call():
            case (call, ""):
                self._fail(
                    f"the handler would repeat {call} when it resumes from a wait, because idempotency keys expire: "
                    'move that into ctx.step(...), or pass idempotency_key="" if it is safe to repeat'
                )
            case (call, step):
                self._fail(
                    f"the step {step!r} has failed after {call}, and would repeat that when the job resumes from a wait: "
                    "catch the exception inside the function of ctx.step(...), and return a value"
                )

    def _warn_about_failed_steps(self) -> None:
        """Such a step has made no call through the mesh, but the SDK cannot see what else it has done."""
        for name in self._failures:
            if not self._coverage.is_covered(name):
                logger.warning(
                    "step %s of job %s has failed, and runs again each time that the job resumes; "
                    "to prevent that, catch the exception inside the step",
                    name,
                    self._context.message_id,
                )

    def _check_name_count(self, timeouts_ms: dict[str, int]) -> None:
        if len(timeouts_ms) > MAX_AWAITED_NAMES:
            self._fail(
                f"the handler waits for {len(timeouts_ms)} names at a time, and the limit is {MAX_AWAITED_NAMES}: "
                "wait for one after another, which misses no signal"
            )

    # --- Shared ---

    async def _load(self) -> dict[str, bytes]:
        with self._busy():
            return await self._values.load()

    async def _save(self, name: str, text: bytes) -> bytes:
        try:
            return await self._values.save(name, text)
        except CallError as error:
            if error.status == 413:
                self._fail(
                    f"the value {name!r} of {len(text)} bytes cannot be saved, because a job's values can have 128 KiB in "
                    "total: store large data elsewhere, and return a reference to it"
                )
            if error.status == 400:
                self._fail(f"the value {name!r} cannot be saved: {error.detail}")
            if error.status == 410:
                self._stop()
            raise

    def _decode(self, name: str, text: bytes, returns: Any) -> Any:
        try:
            return decode_value(text, returns)
        except InvalidBodyError as error:
            self._fail(f"the value {name!r} does not match `returns` ({error.detail}): change the type to accept it")
        except TypeError as error:
            self._fail(f"the value {name!r} cannot be decoded: {error}")

    @contextmanager
    def _busy(self) -> Iterator[None]:
        self._add_activity(1)
        try:
            yield
        finally:
            self._add_activity(-1)

    def _add_activity(self, change: int) -> None:
        self._activity_count += 1
        self._busy_count += change
        if self._busy_count:
            self._idle_event.clear()
        else:
            self._idle_event.set()

    def _has_ended(self) -> bool:
        return self._context.finished or bool(self._context.is_abandoned())

    def _check_running(self) -> None:
        """Raise again what has ended the attempt, if the handler has caught it or another task continues."""
        if isinstance(self._context.raised_problem, WaitProblem):
            raise JobSuspended
        if self._context.raised_problem is not None:
            raise self._context.raised_problem
        if self._has_ended():
            self._stop()
        if not self._context.is_job:
            self._fail("only a job has steps and can wait: send this request with mesh.send or Prefer: respond-async")

    def _check_name(self, name: object) -> str:
        try:
            return check_name(name)
        except (TypeError, ValueError) as error:
            self._fail(str(error))

    def _stop(self) -> NoReturn:
        problem = Problem(CANCELLED_CODE, "the job was cancelled, or this attempt has ended", status=503)
        self._context.raised_problem = problem
        raise problem

    def _fail(self, detail: str) -> NoReturn:
        logger.error("the handler of message %s failed, and is not retried: %s", self._context.message_id, detail)
        problem = Problem(HANDLER_FAILED_CODE, detail, retryable=False)
        self._context.raised_problem = problem
        self._coverage.ending = problem
        raise problem


async def _await[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


def _replace_handles(result: Any) -> Any:
    """Replace the jobs and published events in a step's result with their IDs."""
    if isinstance(result, Job | SyncJob | Published):
        return result.id
    if type(result) in (list, tuple):
        return list(map(_replace_handles, result))
    if type(result) is dict:
        return {key: _replace_handles(item) for key, item in result.items()}
    return result


def _to_timeout_ms(timeout: Seconds) -> int:
    """Convert a timeout. A negative one is 0, because a resumed handler computes `due - ctx.now` for past waits too."""
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    seconds = to_seconds(timeout if isinstance(timeout, str) else max(timeout, 0))
    return parse_duration_ms(f"{math.ceil(seconds * 1000)}ms")


def _name_choice(names: list[str]) -> str:
    """Return the name of the value that holds the outcome of `wait_any`. Waiting jobs have stored it, so it is fixed.

    >>> _name_choice(["reminder", "approval"])
    'first|approval|reminder'
    >>> _name_choice(["a|b", "c"])
    'first:704c62431e8ae3949cd9cfdfc3f3a8b8'
    """
    spelled_names = "|".join(sorted(names))
    if len(spelled_names) <= MAX_SPELLED_CHOICE_LENGTH and not any("|" in name for name in names):
        return f"first|{spelled_names}"
    return f"first:{blake2s(' '.join(sorted(names)).encode(), digest_size=16).hexdigest()}"


def _describe_shared_name(name: str) -> str:
    return f"a step and a wait are both named {name!r}, so they would share one value: rename one of them"
