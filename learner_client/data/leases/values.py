"""Value types for data leases, training progress within them, and their saved form."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from decoupled_diloco.values.data_sources import DataSource, LeasePlaces
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Incarnation

_USED: Final = -1
"""The trained position that a stored row has for a used-up lease."""
_NUM_COLUMNS: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """A range of the data that the synchronizer has leased to a learner.

    Attributes:
        lease_id: the lease's id.
        epoch: pass over the data.
        start: first position.
        stop: one past the last position.
    """

    lease_id: int
    epoch: int
    start: int
    stop: int


@frequent
class LeaseProgress:
    """The position in the leased data at an inner-step boundary.

    Attributes:
        lease_id: lease in use of the default source; 0 without one.
        position: the first untrained position in that lease.
        is_lost: True if the step trained on samples that have since been reassigned.
        named: the places in the named sources; None without any.
    """

    lease_id: int = 0
    position: int = 0
    is_lost: bool = False
    named: LeasePlaces | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedLeases:
    """The leases of a learner at an inner-step boundary, in order.

    Attributes:
        incarnation: the incarnation to which the leases were granted.
        used: fully trained leases that may still have unmerged samples.
        held: the others, each with the position up to which it is trained.
        named: the leases of each named source. ``used`` and ``held`` are the default source's.
    """

    incarnation: Incarnation
    used: tuple[Lease, ...]
    held: tuple[tuple[Lease, int], ...]
    named: Mapping[DataSource, SavedLeases] = field(default_factory=dict)

    def to_tensor(self) -> torch.Tensor:
        """Encodes the default source's leases as int64 rows. The first holds the incarnation."""
        return torch.tensor(self._to_rows(), dtype=torch.int64, device="cpu")

    def named_to_json(self) -> list[object]:
        """Encodes each named source as its name, length, seed, rows and perhaps order."""
        return [
            [x.name, x.length, x.seed, own._to_rows(), *_list_order(x)]
            for x, own in self.named.items()
        ]

    def _to_rows(self) -> Sequence[Sequence[int]]:
        rows = [(self.incarnation.term, self.incarnation.number, 0, 0, 0)]  # Padded to 5 columns.
        rows += [(x.lease_id, x.epoch, x.start, x.stop, _USED) for x in self.used]
        rows += [(x.lease_id, x.epoch, x.start, x.stop, to) for x, to in self.held]
        return rows


def _list_order(source: DataSource) -> list[object]:
    # Release 0.7.0 refuses extra items, so they are added only for an order that it cannot follow.
    if source.has_plain_order:
        return []
    return [source.block_size, source.open_blocks, source.growth]


def _read_source(name: str, length: int, seed: str, order: Sequence[Any]) -> DataSource:
    block_size, open_blocks, growth = order or (0, 0, ())
    pairs = tuple((int(position), int(shorter)) for position, shorter in growth)
    source = DataSource(str(name), int(length), str(seed), int(block_size), int(open_blocks), pairs)
    return source.check()


def saved_leases_from(rows: torch.Tensor, named: Sequence[Any] = ()) -> SavedLeases:
    """Decodes the results of ``SavedLeases.to_tensor`` and ``named_to_json``.

    Raises:
        ValueError: the rows are invalid.
    """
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
    by_source = {
        _read_source(name, length, seed, order): saved_leases_from(
            torch.tensor(source_rows, device="cpu")
        )
        for name, length, seed, source_rows, *order in named
    }
    return SavedLeases(
        incarnation=Incarnation(term, number), used=tuple(used), held=tuple(held), named=by_source
    )
