"""Tracks which of a job's calls would be repeated if the job resumed after a wait.

A resumed handler runs from its beginning, possibly a month later, when its idempotency keys have expired. Only a saved
step then keeps it from repeating a call. A step *covers* the calls that it makes, and those of the steps within it.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

from meshq.sdk.propagation import current_step, get_inherited_context
from meshq.sdk.transport.loop_thread import LoopThread


class StepCoverage:
    """The steps and the non-idempotent calls of one run of a handler."""

    def __init__(self) -> None:
        self.running_steps: set[str] = set()
        self.ending: BaseException | None = None
        """The exception with which a wait has ended the run. A call that no step covers then raises it too."""
        self._saved_steps: set[str] = set()
        self._parents: dict[str, str] = {}
        """The step within which each step has started, or an empty string."""
        self._first_calls: dict[tuple[str, ...], str] = {}
        """The first call by the steps that must be saved to cover it. The key is empty for a call outside a step."""

    def start_step(self, name: str) -> None:
        """Record that a step starts, within the current one."""
        self.running_steps.add(name)
        parent = current_step.get()
        self._parents.setdefault(name, parent if parent in self._parents else "")

    def end_step(self, name: str, *, is_saved: bool) -> None:
        """Record that a step has returned or failed."""
        self.running_steps.discard(name)
        if is_saved:
            self._saved_steps.add(name)

    def list_ended_steps_within(self, name: str) -> set[str]:
        """Return the steps that have started directly within a step, and are no longer running."""
        return {step for step, parent in self._parents.items() if parent == name} - self.running_steps

    def get_enclosing_steps(self) -> tuple[str, ...]:
        """Return the step that the calling code belongs to.

        A thread that has not inherited the handler's context variables may belong to any running step.
        """
        if step := current_step.get():
            return (step,)
        return tuple(sorted(self.running_steps)) if get_inherited_context() is None else ()

    def add_call(self, description: str) -> None:
        """Record a call before it is sent. Raise `ending` instead, if the resumed handler could repeat the call."""
        steps = self.get_enclosing_steps()
        if self.ending is not None and not self._are_covered(steps):
            raise self.ending
        self._first_calls.setdefault(steps, description)

    def find_uncovered_call(self) -> tuple[str, str] | None:
        """Return a call that no saved or running step covers, and the name of its failed step or an empty string."""
        for steps, description in self._first_calls.copy().items():  # another thread can add a call
            if not self._are_covered(steps):
                return description, next((step for step in steps if not self.is_covered(step)), "")
        return None

    def is_covered(self, step: str) -> bool:
        """Return whether a step, or one that encloses it, is saved or still running."""
        while step and step not in self._saved_steps and step not in self.running_steps:
            step = self._parents.get(step, "")
        return bool(step)

    def _are_covered(self, steps: tuple[str, ...]) -> bool:
        return bool(steps) and all(map(self.is_covered, steps))


_thread_coverage: ContextVar[StepCoverage | None] = ContextVar("meshq_thread_coverage", default=None)


class CoveredLoop(LoopThread):
    """Runs the calls of `SyncContext.mesh`, and records them even if their thread has no context variables."""

    def __init__(self, loop: AbstractEventLoop | None, coverage: StepCoverage | None) -> None:
        super().__init__(loop)
        self._coverage = coverage

    def run[T](self, coroutine_factory: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """See `LoopThread.run`."""
        with _thread_coverage.set(self._coverage):
            return super().run(coroutine_factory)


def record_call(verb: str, target: str, operation: str = "") -> None:
    """Tell the current job, if any, of a call, job or event that must not be repeated. See `StepCoverage.add_call`."""
    context = get_inherited_context()
    coverage = _thread_coverage.get() if context is None else context.step_coverage
    if coverage is not None:
        arguments = [target, str(operation).partition("?")[0]] if operation else [target]  # a query can hold a secret
        coverage.add_call(f"mesh.{verb}({', '.join(map(repr, arguments))})")
