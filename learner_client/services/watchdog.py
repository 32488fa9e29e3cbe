"""Logs the stacks of a training thread that hangs, and ends its process after a timeout.

The training thread counts its steps, batches and pauses in the `Watchdog`. From `watching` on, a
thread reads those counts at every tick. It also samples the training thread's stack, but reads only
the code and the position of each frame, and never an object of the script.
"""

import contextlib
import faulthandler
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Final

from decoupled_diloco.errors import EXIT_RETRY, Reason
from decoupled_diloco.threads import run_beside
from learner_client.private_names import Warn, log_warning, private_name

_LOG = logging.getLogger(__name__)

_STACKS_AFTER_S: Final = 60.0
_TICK_S: Final = 0.25
_IDLE_AFTER_S: Final = 1.0
_IDLE_LOOK_S: Final = 0.005
"""A thread that seems idle is sampled this often, since it may run short passes between waits."""
_REPORT_S: Final = 1.0
"""Time for the background thread to send the warning before the process exits."""
_BACKSTOP_S: Final = 10.0
_STDERR: Final = 2

_HANGS: Final = (
    "no inner step or forward pass for {:g} s, so the process exits to be restarted; its log has "
    "the threads' stacks. If the pause is intended, put it inside 'with learner.paused():' or "
    "raise DILOCO_STEP_TIMEOUT_S"
)


class Watchdog:
    """Watches the training thread for progress, from a thread of its own.

    Inner steps are progress. So are batches, recorded losses and forward passes, which keeps a long
    evaluation alive. Forward passes are found by sampling the thread's stack, because a hook would
    disturb ``torch.compile``.

    Args:
        name: for log lines.
        timeout_s: seconds without progress after which the process exits; 0 never exits.
        may_idle: whether the thread has a reason not to step, such as a complete run.

    Attributes:
        has_computed: detects work that the stack does not show. Called only for an idle thread.
        idle_s: seconds since the last progress; None before the watch begins.
        is_excused: whether the thread is in an intended pause, or has another reason not to step.
    """

    def __init__(
        self,
        name: str,
        timeout_s: float = 0.0,
        *,
        may_idle: Callable[[], bool],
        warn: Warn = log_warning,
    ) -> None:
        self._name = name
        self._timeout_s = timeout_s
        self._may_idle = may_idle
        self._warn = warn
        self.has_computed: Callable[[], bool] = lambda: False
        self._module_call: CodeType | None = None
        self._stacks_after_s = _STACKS_AFTER_S
        self.idle_s: float | None = None
        self.is_excused = False
        self._thread_id = 0
        self._has_stepped = False
        self._num_pauses = 0
        self._num_iterations = 0
        self._num_seen_iterations = 0
        self._position: list[tuple[int, int]] = []

    def on_step(self) -> None:
        """Records an inner step of the calling thread."""
        self._thread_id = threading.get_ident()
        self._has_stepped = True

    def on_iteration(self) -> None:
        """Records a batch or a recorded loss of the calling thread."""
        self._num_iterations += 1

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Expects no progress until the block ends."""
        self._num_pauses += 1
        try:
            yield
        finally:
            self._num_pauses -= 1

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watches the calling thread until the block ends."""
        self.on_step()
        self._module_call = private_name(
            "torch.nn:Module._call_impl.__code__",
            without="forward passes do not count as progress, and a long evaluation needs "
            "'with learner.paused():'",
            warn=self._warn,
        )
        with run_beside(self._run, "diloco-watchdog"):
            yield

    def _run(self, done: threading.Event) -> None:
        # Ticks are counted instead of time, so that a process that was suspended is not blamed.
        idle_s = 0.0
        while (has_worked := self._watch_tick(done, idle_s)) is not None:
            self.is_excused = is_excused = self._num_pauses > 0 or self._may_idle()
            self._set_backstop(is_on=not is_excused)
            has_stepped = self._has_stepped
            self._has_stepped = False
            idle_s = 0.0 if has_stepped or is_excused or has_worked else idle_s + _TICK_S
            self.idle_s = idle_s
            if 0 < self._timeout_s <= idle_s:
                self._log_stacks(idle_s)
                self._warn(Reason.STALLED, _HANGS.format(self._timeout_s))
                time.sleep(_REPORT_S)
                os._exit(EXIT_RETRY)
            if idle_s >= self._stacks_after_s:
                self._log_stacks(idle_s)
                self._stacks_after_s *= 2  # A pause that the loop makes regularly is logged once.
        self._set_backstop(is_on=False)

    def _watch_tick(self, done: threading.Event, idle_s: float) -> bool | None:
        """Waits for one tick. Returns whether the thread has worked, or None once it is done."""
        end = time.monotonic() + _TICK_S
        has_run = False
        while (left_s := end - time.monotonic()) > 0:
            if done.wait(_IDLE_LOOK_S if idle_s >= _IDLE_AFTER_S and not has_run else left_s):
                return None
            has_run = has_run or self._has_stepped or self._runs_model()
            has_run = has_run or (idle_s >= _IDLE_AFTER_S and self.has_computed())
        before = self._num_seen_iterations
        self._num_seen_iterations = self._num_iterations
        return has_run or before != self._num_seen_iterations

    def _set_backstop(self, *, is_on: bool) -> None:
        """Lets a native timer end the process if a hang holds the GIL and stops this thread too."""
        if self._timeout_s and is_on:
            limit_s = self._timeout_s + _BACKSTOP_S
            faulthandler.dump_traceback_later(limit_s, exit=True, file=_STDERR)
        elif self._timeout_s:
            faulthandler.cancel_dump_traceback_later()

    def _runs_model(self) -> bool:
        """Whether the thread is inside a forward pass, and has moved since the last look."""
        top = sys._current_frames().get(self._thread_id)
        frames = [frame for frame, _ in traceback.walk_stack(top)] if top else []
        before = self._position
        self._position = [(id(x), x.f_lasti) for x in frames]
        call = next((x for x in frames if x.f_code is self._module_call), None)
        if call is None:
            return False
        # The next pass may reuse the addresses of these frames, and holding them would keep their
        # tensors alive. A flag that only debuggers read therefore marks this call as seen.
        is_new = call.f_trace_lines
        call.f_trace_lines = False
        return is_new or before != self._position

    def _log_stacks(self, idle_s: float) -> None:
        names = {x.ident: x.name for x in threading.enumerate()}
        stacks = "".join(
            f"Thread {names.get(ident, ident)}:\n{''.join(traceback.format_stack(frame))}"
            for ident, frame in sys._current_frames().items()
            if ident != threading.get_ident()
        )
        _LOG.warning(
            "%s: no progress for %.0f s; its threads are at:\n%s", self._name, idle_s, stacks
        )
