"""Moves weights between fp32 vectors on the host and whichever devices they are on just now."""

import itertools
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout.in_flight import MAX_STAGED
from learner_client.model.buffer_pool import host_vector
from learner_client.model.copying import carry_over, copy_all, pack, unpack
from learner_client.model.devices import cut_like, has_streams
from learner_client.model.side_stream import HostCopy, SideStream

_IS_CPU: Final = attrgetter("is_cpu")


class Staged(NamedTuple):
    """An fp32 vector on the host that is to be written.

    Attributes:
        buffers: the same in pinned memory, if they have been pinned.
        pushed: earlier values of the tensors. What has changed since then is added to the vector.
    """

    vector: Tensor
    buffers: Sequence[Tensor] = ()
    pushed: Staged | None = None


class _Run(NamedTuple):
    """Consecutive tensors on one device, and their part of a vector."""

    tensors: Sequence[Tensor]
    part: Tensor


_Runs = dict[SideStream | None, list[_Run]]
"""Runs by their stream. Those under None may be read and written at once."""


class _Arrival:
    """Copies a vector out of its pinned buffers, when it is read or the buffers are needed."""

    def __init__(self, copies: list[tuple[HostCopy, list[Tensor]]]) -> None:
        self._copies = copies
        self._lock = threading.Lock()

    def is_ready(self) -> bool:
        """Whether a call would not wait for a device."""
        return all(copy.arrival.has_passed() for copy, _ in self._copies)

    def __call__(self) -> None:
        with self._lock:
            for copy, parts in self._copies:
                copy.read_into(parts)
            self._copies = []


class Transfers:
    """Gives each accelerator of a model a `SideStream`. Other tensors are copied at once.

    Other threads than the training thread may call only `pin`, `stage` and `stage_pushed`.

    Args:
        parameters: see `follow`.
    """

    def __init__(self, parameters: Iterable[Tensor] = ()) -> None:
        self._sides: dict[torch.device, SideStream] = {}
        self._lock = threading.Lock()
        self._staged: dict[int, Staged] = {}
        self._arrivals: weakref.WeakSet[_Arrival] = weakref.WeakSet()
        self._pinning: SideStream | None = None
        """The stream that received all of the last update, and will probably receive the next."""
        self.follow(parameters)

    @property
    def has_devices(self) -> bool:
        """Whether any tensor has been on an accelerator."""
        return bool(self._sides)

    def follow(self, tensors: Iterable[Tensor]) -> None:
        """Creates a side stream for each new device of these tensors, which may have moved."""
        for device in {x.device for x in tensors if not x.is_cpu}:
            self._side_of(device)

    def begin_boundary(self) -> None:
        """Waits for the previous step, which keeps the host at most one step ahead of a device.

        The device has this step's work queued, so it does not idle. A host further ahead would
        report steps that have not run yet, and pin the copies of them all.
        """
        for side in self._sides.values():
            side.begin_boundary()

    def end_boundary(self) -> None:
        """Ends the work for which the next `begin_boundary` waits."""
        for side in self._sides.values():
            side.end_boundary()

    def release(self) -> None:
        """Frees the device memory of the last transfers, without waiting."""
        for side in self._sides.values():
            side.release()

    def read(self, tensors: Sequence[Tensor], out: Tensor) -> Callable[[], None] | None:
        """Copies tensors, as they are now, end to end into an fp32 vector on the host.

        Returns:
            A function that waits until ``out`` is complete, for any thread; None if it already is.
        """
        if self._are_on_host(tensors):
            pack(tensors, out)
            return None
        copies = []
        for side, runs in self._divide(tensors, out).items():
            if side is None:
                for run in runs:
                    pack(run.tensors, run.part)
            else:
                parts = [run.part for run in runs]
                copies.append((side.to_host(_tensors_in(runs), sum(map(len, parts))), parts))
        if not copies:
            return None
        arrival = _Arrival(copies)
        with self._lock:
            self._arrivals.add(arrival)
        return arrival

    def pin(self, vector: Tensor) -> Staged:
        """Does the host's work for `write` ahead of time. It may wait for a running upload."""
        self._expect(vector)
        if (side := self._pinning) is None:
            return Staged(vector)
        # Pinned memory is never freed, so first release the buffers of the last update, and of the
        # copies that no round has pulled.
        side.wait_for_upload()
        with self._lock:
            arrivals = list(self._arrivals)
        for complete in filter(_Arrival.is_ready, arrivals):
            complete()
        return Staged(vector, side.pin([vector]))

    def stage(self, fragment: int, vector: Tensor) -> None:
        """Pins an update for `take_staged`, if there is room. Only one thread may call it."""
        self._expect(vector)
        with self._lock:
            self._staged.pop(fragment, None)
            if self._pinning is None or len(self._staged) >= MAX_STAGED:
                return
        staged = self.pin(vector)
        with self._lock:
            self._staged[fragment] = staged

    def stage_pushed(self, fragment: int, vector: Tensor, pushed: Tensor) -> None:
        """Pins a pushed copy beside the update ``vector``, if `stage` had room for that."""
        with self._lock:
            staged = self._staged.get(fragment)
        if staged is not None and staged.vector is vector:
            staged = staged._replace(pushed=self.pin(pushed))
            with self._lock:
                self._staged[fragment] = staged

    def take_staged(self, fragment: int, vector: Tensor, pushed: Tensor | None = None) -> Staged:
        """Returns an update and its pushed copy, each with its buffers if it was staged."""
        staged = Staged(vector)
        with self._lock:
            if fragment in self._staged and self._staged[fragment].vector is vector:
                staged = self._staged.pop(fragment)
        if staged.pushed is not None and staged.pushed.vector is pushed:
            return staged
        return Staged(vector, staged.buffers, None if pushed is None else Staged(pushed))

    def write(self, tensors: Sequence[Tensor], staged: Staged) -> None:
        """Writes consecutive parts of a vector into tensors, without waiting for a device."""
        if not tensors:
            return
        divided = self._divide(tensors, staged.vector)
        side = self._pinning = next(iter(divided)) if len(divided) == 1 else None
        pushed = staged.pushed
        if side is not None and staged.buffers:
            before = () if pushed is None else pushed.buffers or side.pin([pushed.vector])
            side.to_device(staged.buffers, tensors, before)
        else:
            _write_runs(divided, {} if pushed is None else self._divide(tensors, pushed.vector))

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """Copies (target, source) pairs. Sources on the host reach their device in one transfer."""
        copy_all(pair for pair in pairs if not _is_upload(*pair))
        if uploads := [pair for pair in pairs if _is_upload(*pair)]:
            targets, sources = zip(*uploads, strict=True)
            vector = host_vector(sum(x.numel() for x in sources))
            pack(sources, vector)
            _write_runs(self._divide(targets, vector), pushed={})

    def _expect(self, vector: Tensor) -> None:
        """Announces an update's size to a model's only device, before the join's first write."""
        if len(sides := list(self._sides.values())) == 1:
            sides[0].expect(len(vector))

    def _are_on_host(self, tensors: Sequence[Tensor]) -> bool:
        """Whether there are tensors, and no device is involved in copying them."""
        return bool(tensors) and not self._sides and all(map(_IS_CPU, tensors))

    def _divide(self, tensors: Sequence[Tensor], vector: Tensor) -> _Runs:
        if self._are_on_host(tensors):
            return {None: [_Run(tensors, vector)]}
        divided: _Runs = {}
        at = 0
        for device, found in itertools.groupby(tensors, attrgetter("device")):
            run = list(found)
            part = vector
            if len(run) < len(tensors):
                part = vector.narrow(0, at, sum(x.numel() for x in run))
                at += part.numel()
            divided.setdefault(self._side_of(device), []).append(_Run(run, part))
        # An offloading optimizer may still be copying to or from its pinned master weights.
        if self._sides and any(x.is_pinned() for x in _tensors_in(divided.get(None, ()))):
            for device in self._sides:
                torch.accelerator.current_stream(device).synchronize()
        return divided

    def _side_of(self, device: torch.device) -> SideStream | None:
        if device not in self._sides and has_streams(device):
            self._sides[device] = SideStream(device)
        return self._sides.get(device)


def _write_runs(published: _Runs, pushed: _Runs) -> None:
    """Writes each run's part. With ``pushed`` parts, the tensors keep what has changed since."""
    for side, runs in published.items():
        before = [run.part for run in pushed.get(side, ())]
        if side is not None:
            buffers = side.pin([run.part for run in runs])
            side.to_device(buffers, _tensors_in(runs), side.pin(before))
        elif before:
            for (tensors, new), old in zip(runs, before, strict=True):
                carry_over(tensors, cut_like(old, tensors), cut_like(new, tensors))
        else:
            for run in runs:
                unpack(run.part, run.tensors)


def _tensors_in(runs: Iterable[_Run]) -> list[Tensor]:
    return [tensor for run in runs for tensor in run.tensors]


def _is_upload(target: Tensor, source: Tensor) -> bool:
    return source.is_cpu and has_streams(target.device)
