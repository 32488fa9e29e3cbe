"""Holds a learner's copies of its fragments, the *captures*, and reuses their buffers.

The life of a capture:

1. At a step boundary, the training thread `allocate`s it, fills it, and `put`s it. It is now the
   fragment's *newest* capture, and replaces that of the step before.
2. The leader pulls, and `begin_push` makes the push a *reader* of the newest capture. Training goes
   on, so the capture may be replaced while the push still encodes it. The push then `release`s it.
3. If the run keeps the steps since a push, `begin_push` also *retains* the capture, which counts as
   one more reader. The round's update subtracts it from the weights, and `drop_retained` follows.

Most captures are never pulled, and end at step 1. A buffer returns to the pool once its capture is
neither the newest nor read, whichever happens last.
"""

from collections.abc import Collection

from decoupled_diloco.layout import Layout
from learner_client.core.learner_core import LearnerCore, PullRequest
from learner_client.core.retention import Retention
from learner_client.model.buffer_pool import BufferPool
from learner_client.model.handles import Capture, HostCapture


class CaptureStore:
    """The newest capture of each due fragment, and the pushed ones. `Exchange`'s lock guards it.

    Args:
        core: stamps the captures, and learns which ones may be pushed.
        is_divided: whether an island's ranks hold the values, so that no buffer is needed here.

    Attributes:
        retained: the pushed captures that wait for their updates.
    """

    def __init__(self, core: LearnerCore, layout: Layout, *, is_divided: bool) -> None:
        self.retained: Retention[Capture] = Retention()
        self._core = core
        self._layout = layout
        self._is_divided = is_divided
        self._newest: dict[int, Capture] = {}
        self._overwritten_at_step = -1
        # A due fragment needs two buffers: a new capture is filled before the old is dropped.
        self._buffers = BufferPool(most=2 * len(core.due.now()))

    def allocate(self, fragment: int, *, keeps_steps: bool) -> Capture:
        """Returns an empty capture that is stamped with the current step."""
        stamp = self._core.stamp(fragment)
        if self._is_divided:
            return Capture(stamp=stamp, may_be_kept=keeps_steps)
        size = self._layout.fragments[fragment].num_elements
        buffer = self._buffers.take(size)
        vector = buffer if buffer.numel() == size else buffer.narrow(0, 0, size)
        return HostCapture(stamp=stamp, buffer=buffer, vector=vector)

    def put(self, capture: Capture) -> None:
        """Makes a filled capture the one that pushes of its fragment read."""
        self.drop(capture.stamp.fragment)
        self._newest[capture.stamp.fragment] = capture
        self._core.copied(capture.stamp)

    def drop(self, fragment: int) -> None:
        """Drops a fragment's newest capture, if it has one."""
        if (capture := self._newest.pop(fragment, None)) is not None:
            self._core.forget(fragment)
            self.discard(capture)

    def drop_all(self, but: Collection[int] = ()) -> None:
        """Drops the newest capture of each fragment that is not in ``but``."""
        for fragment in self._newest.keys() - but:
            self.drop(fragment)

    def discard(self, capture: Capture) -> None:
        """Marks a capture as outdated, and recycles its buffer unless a push still reads it."""
        capture.is_newest = False
        self._recycle(capture)

    def to_repeat(self, pull: PullRequest) -> Capture | None:
        """Returns the capture that is still on its way to a round which pulls again.

        The round merges whichever push arrives first, and answers both as accepted. With a newer
        capture in the second, the steps between the two could be lost.
        """
        capture = self.retained.copy_of(pull.fragment)
        if capture is None or not self.retained.is_in_flight_to(pull):
            return None
        # An accepted push counts as in flight until its task has ended.
        is_accepted = not self._core.counters.of(pull.fragment, capture.stamp.totals).num_steps
        return None if is_accepted else capture

    def begin_push(self, pull: PullRequest, most_retained: int) -> Capture:
        """Returns the capture for a pull, and retains it if there is room; see `release`."""
        capture = self.to_repeat(pull) or self._newest[pull.fragment]
        capture.num_readers += 1
        # The bound shrinks with the span, but a copy that replaces another takes no more memory.
        is_replacement = self.retained.copy_of(pull.fragment) is not None
        has_room = is_replacement or len(self.retained) < most_retained
        # A round may pull twice. Only the capture that left last may be subtracted, or a step
        # would reach the model both through the round and as a kept step.
        self.drop_retained(pull.fragment)
        is_after_reset = capture.stamp.local_step > self._overwritten_at_step
        is_retained = has_room and capture.may_be_kept and is_after_reset
        capture.num_readers += is_retained  # Keeps its buffer from being reused.
        self.retained.on_pushed(pull, capture if is_retained else None)
        self.retained.unanswered[pull.fragment] += 1
        return capture

    def release(self, capture: Capture) -> None:
        """Ends one reader's use of a capture."""
        capture.num_readers -= 1
        self._recycle(capture)

    def drop_retained(self, fragment: int) -> None:
        """Releases a fragment's retained capture, if it has one."""
        if (capture := self.retained.drop(fragment)) is not None:
            self.release(capture)

    def on_model_overwritten(self) -> None:
        """Stops retaining earlier captures, because ``now - pushed`` would include the reset."""
        self._overwritten_at_step = self._core.local_step
        for fragment in range(self._layout.num_fragments):
            self.drop_retained(fragment)

    def _recycle(self, capture: Capture) -> None:
        """Returns a capture's buffer to the pool, if nothing can use it any more."""
        is_unused = not capture.is_newest and not capture.num_readers
        # With ``wait`` set, a copy from the device is pending, and the thread of a cancelled push
        # may yet complete it into this buffer.
        if is_unused and isinstance(capture, HostCapture) and capture.wait is None:
            self._buffers.give(capture.buffer)
