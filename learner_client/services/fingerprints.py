"""Takes a fingerprint of each inner step's batch, without ever waiting for a GPU.

The fingerprints of a process's first `OPENING_STEPS` batches are its *opening*. Equal openings show
that two learners, or a learner before and after a restart, train on the same data. The leader
compares the openings of all learners with each other, and each with the same learner's first one.
An opening ``recurs`` if its batches came again in a later epoch.
"""

import atexit
import contextlib
import hashlib
import itertools
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Final

import torch
from torch import Tensor, nn

from decoupled_diloco.values.fingerprints import Opening
from learner_client.data.loaders.inspection import MAX_VALUES, checksum, thin_out, values_in
from learner_client.model.devices import LateCopy, has_streams, is_capturing
from learner_client.model.tensors import local_tensor
from learner_client.private_names import private_name
from learner_client.services.script import Script

OPENING_STEPS: Final = 12
_MIN_DISTINCT: Final = 4
"""With fewer different batches, openings could match by chance, or the batches be dummies."""

_MAX_EVENTS: Final = 100_000
"""Calls and returns after which a step's inputs are given up, which bounds the cost of looking."""


_Sample = int | LateCopy
"""The checksum of some elements of a tensor, or their copy on its way from a GPU."""


class OpeningRecorder:
    """Collects the first fingerprints, then watches for one of them to come again.

    Args:
        local_step: the learner's local step when the process began.

    Attributes:
        opening: None until it is complete. It stays None if the batches hardly vary.
        is_done: whether further fingerprints can change nothing.
    """

    def __init__(self, local_step: int) -> None:
        self.opening: Opening | None = None
        self.is_done = False
        self._local_step = local_step
        self._first: list[int] = []

    def observe(self, fingerprint: int) -> None:
        """Records the fingerprint of the next inner step."""
        if self.is_done:
            return
        if self.opening is not None:
            if fingerprint in self._first:
                self.opening = self.opening._replace(recurs=True)
                self.is_done = True
            return
        self._first.append(fingerprint)
        if len(self._first) < OPENING_STEPS:
            return
        num_distinct = len(set(self._first))
        self.is_done = num_distinct < OPENING_STEPS
        if num_distinct >= _MIN_DISTINCT:
            digest = int.from_bytes(hashlib.sha256(str(self._first).encode()).digest()[:7])
            self.opening = Opening(digest, self._local_step, recurs=self.is_done)


class SameBatches:
    """Reports the opening of this process's batches. In an island, only rank 0 does.

    It samples the inputs of a step's first forward pass that computes gradients.

    The model's inputs are the batch as it is really trained on, however the script loads it. A hook
    would stay on the model and break TorchScript, so a profile function waits for the call instead,
    and removes itself. If the call is inside a compiled function or a profiler is running, the
    batch that ``batches`` yielded is used.
    """

    def __init__(self, script: Script) -> None:
        self._script = script
        self._recorder: OpeningRecorder | None = None
        self._modules: set[int] = set()
        self._module_call: CodeType | None = None
        self._inputs: list[_Sample] = []
        self._yielded: list[_Sample] = []
        self._steps: deque[list[_Sample]] = deque()
        self._num_steps = 0
        self._is_sampling = False
        self._has_seen_inputs = False

    def on_join(self) -> None:
        """Begins to sample, from the second step. The first may include a warm-up or compiling."""
        session = self._script.session
        model = self._script.model
        # Only an ``nn.Module`` shows its batches.
        if session is None or self._script.options.is_local or not isinstance(model, nn.Module):
            return
        self._recorder = OpeningRecorder(session.view.local_step)
        # A LightningModule, for one, is never called itself.
        self._modules = {id(x) for x in (model, *model.children())}
        self._module_call = private_name(
            "torch.nn:Module._wrapped_call_impl.__code__",
            without="only the batches that batches() yields are checked for repeats",
            warn=self._script.warn,
        )

    def stop(self) -> None:
        """Stops sampling, and removes the profile function. Idempotent."""
        self._stop_looking()
        self._modules = set()
        self._is_sampling = False
        self._inputs = []
        self._yielded = []
        self._steps.clear()

    def on_batch(self, batch: object) -> None:
        """Keeps a sample of a batch that ``batches`` yields, in case the inputs cannot be seen."""
        if self._is_sampling and not self._has_seen_inputs:
            _add_samples(batch, self._yielded)

    def before_step(self, is_leased: Callable[[], bool]) -> None:
        """Puts the opening into the step's report, and the learner's first into its checkpoints."""
        # The leader hands out leased data, and rightly hands out a lost lease again.
        if self._recorder is not None and is_leased():
            self._recorder = None
            self.stop()
        if (recorder := self._recorder) is None:
            return
        for fingerprint in self._end_step():
            recorder.observe(fingerprint)
        if recorder.is_done:
            self.stop()
        position = self._script.position
        opening = recorder.opening
        if opening is not None and position.first_opening in (None, opening._replace(recurs=False)):
            position.first_opening = opening
        self._script.probe.opening = opening

    def _end_step(self) -> Iterator[int]:
        """Ends an inner step, and yields the fingerprints that have become known, in order."""
        self._stop_looking()
        self._num_steps += 1
        samples = self._inputs or self._yielded
        self._inputs = []
        self._yielded = []
        if samples:
            self._steps.append(samples)
        while self._steps and all(isinstance(x, int) or x.is_ready() for x in self._steps[0]):
            known = self._steps.popleft()
            yield hash(tuple(x if isinstance(x, int) else checksum(*x.result()) for x in known))

    def after_step(self) -> None:
        """Prepares for the next step's batch. Call it last in a step, since it slows calls down."""
        # Sample the first N steps, and then every N-th. Any repetition of those N batches
        # includes a sampled step.
        is_due = self._num_steps <= OPENING_STEPS or not self._num_steps % OPENING_STEPS
        self._is_sampling = bool(self._modules) and is_due
        is_visible = self._module_call and (self._has_seen_inputs or self._num_steps == 1)
        if self._is_sampling and is_visible and sys.getprofile() in (None, _on_event):
            _hide_from_compiler()
            _thread.looking.add(self)
            _thread.module_call = self._module_call
            _thread.num_events = 0
            sys.setprofile(_on_event)

    def _on_call(self, frame: FrameType) -> None:
        """Samples the arguments of a module's call, if it is the model or one of its children."""
        call = frame.f_locals
        module = vars(call["self"]).get("_modules", {}).get("_orig_mod", call["self"])
        if id(module) in self._modules and not torch.compiler.is_compiling():
            _add_samples((call["args"], call["kwargs"]), self._inputs)
            if self._inputs:
                self._has_seen_inputs = True
                self._stop_looking()

    def _stop_looking(self) -> None:
        _thread.looking.discard(self)
        if not _thread.looking:
            _unset_profile()


class _Thread(threading.local):
    """A thread has one profile function, but may train several learners."""

    def __init__(self) -> None:
        self.looking: set[SameBatches] = set()
        self.module_call: CodeType | None = None
        self.num_events = 0


_thread = _Thread()


def _on_event(frame: FrameType, event: str, _argument: object) -> None:
    """The profile function. It passes on the calls of modules that compute gradients."""
    _thread.num_events += 1
    if _thread.num_events > _MAX_EVENTS:
        sys.setprofile(None)
    # Learners may well evaluate on the same data.
    elif frame.f_code is _thread.module_call and event == "call" and torch.is_grad_enabled():
        for fingerprints in tuple(_thread.looking):
            fingerprints._on_call(frame)


def _hide_from_compiler() -> None:
    """Keeps ``torch.compile`` from tracing the profile function.

    Importing the compiler takes seconds, so that is left to the script. If the script does so
    within a step, the import's own calls exceed `_MAX_EVENTS`, and the function is gone in time.
    """
    if skip_code := getattr(sys.modules.get("torch._dynamo.eval_frame"), "skip_code", None):
        skip_code(_on_event.__code__)
        skip_code(SameBatches._on_call.__code__)


def _unset_profile() -> None:
    if sys.getprofile() is _on_event:
        sys.setprofile(None)


atexit.register(_unset_profile)
os.register_at_fork(after_in_child=_unset_profile)  # A loader forks its workers between two steps.


def _add_samples(value: object, samples: list[_Sample]) -> None:
    # A tensor that cannot be sliced or read, as under vmap, must not stop the training.
    with contextlib.suppress(Exception):
        tensors = (x for x in values_in(value) if isinstance(x, Tensor))
        found = itertools.islice(tensors, MAX_VALUES - len(samples))
        taken = (_sample_of(local_tensor(x)) for x in found)
        samples.extend(x for x in taken if x is not None)


def _sample_of(tensor: Tensor) -> _Sample | None:
    if tensor.layout is not torch.strided or not tensor.numel():
        return None
    tensor = thin_out(tensor)
    tensor.untyped_storage()  # Raises for a tensor without values of its own.
    if tensor.is_cpu:
        return checksum(tensor)
    return LateCopy([tensor]) if has_streams(tensor.device) and not is_capturing() else None
