"""Value types for data leases, a script's progress within them, and their saved form.

The leader's `meetings` explains how a script's place ends a run whose length is the script's.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import torch

from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import UNNAMED, DataSource, LeasePlaces
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Incarnation

_USED: Final = -1
"""The trained position that a stored row has for a used-up lease."""
_NUM_COLUMNS: Final = 5

LAST_MEETING: Final = MAX_COUNT
"""The number of the meeting at a script's end, however many it has had before."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """The positions from ``start`` to before ``stop`` in one epoch, as leased to a learner."""

    lease_id: int
    epoch: int
    start: int
    stop: int


class Wish(NamedTuple):
    """A request for a lease of about ``num_samples`` between two positions; 0 sets no limit.

    ``script_seed`` is the script's shuffle seed for unnamed data, and empty for a named source.
    """

    source: DataSource
    num_samples: int
    first: int = 0
    stop: int = 0
    script_seed: str = ""


@frequent
class LeaseProgress:
    """The position in the leased data at an inner-step boundary.

    Attributes:
        places: by source, the id of the lease in use and its first untrained position; None if no
            source has a lease.
        is_lost: True if the step trained on samples that have since been reassigned.
    """

    places: LeasePlaces | None = None
    is_lost: bool = False


class SavedQueue(NamedTuple):
    """The leases of one source, in order.

    Attributes:
        used: fully trained leases that may still have unmerged samples.
        held: the others, each with the position up to which it is trained.
    """

    used: tuple[Lease, ...] = ()
    held: tuple[tuple[Lease, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedLeases:
    """The leases of a learner at an inner-step boundary.

    A file has the unnamed source's leases as a tensor of rows, and the other sources' as JSON.

    Attributes:
        incarnation: the incarnation to which the leases were granted.
    """

    incarnation: Incarnation
    queues: Mapping[DataSource, SavedQueue]

    def to_tensor(self) -> torch.Tensor:
        """Encodes the unnamed source's leases as int64 rows. The first holds the incarnation."""
        unnamed = (queue for source, queue in self.queues.items() if source.name == UNNAMED)
        rows = self._rows_of(next(unnamed, SavedQueue()))
        return torch.tensor(rows, dtype=torch.int64, device="cpu")

    def named_to_json(self) -> list[object]:
        """Encodes each named source as its name, length, seed, rows and order."""
        return [
            [x.name, x.length, x.seed, self._rows_of(queue), x.block_size, x.open_blocks, x.growth]
            for x, queue in self.queues.items()
            if x.name != UNNAMED
        ]

    def _rows_of(self, queue: SavedQueue) -> Sequence[Sequence[int]]:
        leases = [*((lease, _USED) for lease in queue.used), *queue.held]
        header = self.incarnation.term, self.incarnation.number, 0, 0, 0  # Padded to 5 columns.
        return [header, *((x.lease_id, x.epoch, x.start, x.stop, to) for x, to in leases)]


def saved_leases_from(rows: torch.Tensor, named: Sequence[Any] = ()) -> SavedLeases:
    """Decodes the results of ``SavedLeases.to_tensor`` and ``named_to_json``.

    Raises:
        ValueError: the rows are invalid.
    """
    incarnation, unnamed = _read_rows(rows)
    queues = {DataSource(UNNAMED, 0): unnamed}
    for name, length, seed, source_rows, *order in named:
        _, queue = _read_rows(torch.tensor(source_rows, device="cpu"))
        size, open_blocks, growth = order or (0, 0, ())  # A file may omit the plain order.
        pairs = tuple((int(position), int(shorter)) for position, shorter in growth)
        source = DataSource(str(name), int(length), str(seed), int(size), int(open_blocks), pairs)
        queues[source.check()] = queue
    return SavedLeases(incarnation=incarnation, queues=queues)


def _read_rows(rows: torch.Tensor) -> tuple[Incarnation, SavedQueue]:
    if rows.dtype != torch.int64 or rows.dim() != 2 or rows.shape[1] != _NUM_COLUMNS:
        raise ValueError("the leases are not rows of five integers")
    (term, number, *_), *leases = rows.tolist()
    used: list[Lease] = []
    held: list[tuple[Lease, int]] = []
    previous_id = 0
    for lease_id, epoch, start, stop, trained_to in leases:
        lease = Lease(lease_id=lease_id, epoch=epoch, start=start, stop=stop)
        if lease_id <= previous_id or epoch < 0 or not 0 <= start < stop:
            raise ValueError(f"{lease} is invalid")
        previous_id = lease_id
        if trained_to == _USED and not held:  # Used-up leases precede all others.
            used.append(lease)
        elif start <= trained_to <= stop:
            held.append((lease, trained_to))
        else:
            raise ValueError(f"{lease} is trained to {trained_to}")
    if min(term, number) < 1:
        raise ValueError(f"leases of incarnation {term}.{number}")
    return Incarnation(term, number), SavedQueue(tuple(used), tuple(held))


class Rest(NamedTuple):
    """A learner's wait at a meeting, after ``local_step``. Meeting 0 means that it trains.

    ``owed`` are the fragments with steps that it has yet to push.
    """

    meeting: int = 0
    local_step: int = 0
    owed: tuple[int, ...] = ()


class ScriptPlace(NamedTuple):
    """The content of the message of that name."""

    goals: Mapping[str, int]
    num_met: int
    rest: Rest


class Goals:
    """The passes that the script has asked for. The lock of `LeasedData` guards changes.

    Attributes:
        epochs: the passes that the newest call of ``batches`` makes; 0 if it has no end.
        resumes_loop: whether the script has restored itself, and so leaves out the calls that an
            earlier process has completed.
        num_calls: the calls that have made their passes.
        num_met: the meetings that this process has left behind.
        rest: its present wait.
        met_at: the global step at which the leader has ended that wait; None until then.
        is_due: whether to tell the leader the place, even if no lease is needed.
        is_answered: whether the leader has answered since the goals last changed.
    """

    def __init__(self) -> None:
        self.epochs = 0.0
        self.resumes_loop = False
        self.num_calls = 0
        self.num_met = 0
        self.rest = Rest()
        self.met_at: int | None = None
        self.is_due = False
        self.is_answered = True

    def extend(self, epochs_so_far: float, merged_epochs: float) -> float:
        """Returns a source's goal in epochs, when the newest call first draws from it."""
        if self.resumes_loop and not epochs_so_far:
            # A pass counts as complete even if its last, partial batch was dropped.
            epochs_so_far = (merged_epochs + 0.01) // self.epochs * self.epochs
        self.is_due = True
        self.is_answered = False
        return epochs_so_far + self.epochs
