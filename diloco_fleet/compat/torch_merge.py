"""The merge arithmetic of release 0.1.0, which its tapes need to replay bit for bit.

That release merged with PyTorch, and did not round the merged gradient. Every operation here, and
the size of every portion, decides some last bit: do not tidy the arithmetic.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.codecs import Codec
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Fragment, Piece, Role
from decoupled_diloco.outer import FragmentState, OuterSettings
from decoupled_diloco.settings import RunSettings
from synchronizer_server.merge.accumulate import MIN_DIRECTION, MIN_NORM

_PORTION: Final = 1 << 17
_NORM_BLOCK: Final = 1024
_MAX_RELATIVE_WEIGHT: Final = 2.0**20


class Contribution(NamedTuple):
    """A decoded outer gradient, its weight, and its base if that is not the newest; fp32 [n]."""

    vector: Floats
    weight: float
    older_base: Floats | None


def merge(
    fragment: Fragment,
    settings: RunSettings,
    state: FragmentState,
    contributions: Sequence[Contribution],
    codec: Codec,
) -> FragmentState:
    """Returns the state after a round whose update has this codec."""
    outer = OuterSettings.of(settings)
    published, residual, momentum = (torch.tensor(x) for x in state.named().values())
    is_rda = fragment.role is not Role.EMBEDDING and settings.merge == "rda"
    total = _Accumulator(fragment, settings.granularity if is_rda else None)
    for values, weight, older_base in contributions:
        vector = torch.tensor(values)
        if older_base is not None:
            vector += published - torch.tensor(older_base)
        if outer.heloco:
            sizes = [piece.num_elements for piece in fragment.pieces]
            for part, history in zip(
                torch.split(vector, sizes), torch.split(momentum, sizes), strict=True
            ):
                _correct(part, history, outer.momentum)
        total.add(vector, weight)
    exact = published + residual
    _step(exact, momentum, total.result(), outer)

    def publish(change: Tensor) -> Floats:
        return state.published + codec.decode(codec.encode(change.numpy()), len(change))

    after = publish(exact - published)
    residual = exact - torch.from_numpy(after)
    if bool(residual.isfinite().all()):
        return FragmentState(published=after, residual=residual.numpy(), momentum=momentum.numpy())
    same = publish(torch.zeros_like(exact))
    return FragmentState(published=same, residual=state.residual, momentum=state.momentum)


def _step(exact: Tensor, momentum: Tensor, gradient: Tensor, settings: OuterSettings) -> None:
    ahead = settings.momentum * (1 - settings.momentum if settings.heloco else 1)
    for x, b, d in zip(
        *(torch.split(v, _PORTION // 2) for v in (exact, momentum, gradient)), strict=True
    ):
        direction = b.mul_(settings.momentum).add_(d)
        if settings.nesterov and settings.momentum > 0:
            direction = b.mul(ahead).add_(d)
        x.sub_(direction, alpha=settings.learning_rate)


def _correct(gradient: Tensor, buffer: Tensor, mu: float) -> None:
    """HeLoCo's correction of one piece, in place."""
    norm = _norm(gradient)
    buffer_norm = _norm(buffer)
    momentum_norm = (1 - mu) * buffer_norm
    if min(norm, momentum_norm) < 1e-8:
        return
    along = buffer.div(buffer_norm).mul_(norm)
    cosine = (_norm(gradient + along) / norm) ** 2 / 2 - 1
    confidence = norm / (norm + 3.0 * momentum_norm + 1e-8)
    if cosine < 0:
        gradient.add_(along, alpha=0.5 * confidence * cosine**2)
    elif cosine < 0.2:
        turn = (1 - cosine) * confidence
        gradient.lerp_(along, turn).div_(math.sqrt(1 - 2 * turn * (1 - turn) * (1 - cosine)))


class _Block(NamedTuple):
    """``rows * columns`` elements at ``start``; row i is unit ``unit + i``."""

    start: int
    unit: int
    rows: int
    columns: int

    def of(self, vector: Tensor) -> Tensor:
        return vector.narrow(0, self.start, self.rows * self.columns).view(self.rows, self.columns)

    def own(self, by_unit: Tensor) -> Tensor:
        return by_unit.narrow(0, self.unit, self.rows)

    def tiles(self, vector: Tensor) -> Sequence[Tensor]:
        return torch.split(self.of(vector), _PORTION, dim=1)

    def norms(self, vector: Tensor) -> Tensor:
        if self.columns <= _PORTION:
            return _row_norms(self.of(vector))
        norm = _by_blocks(self.tiles(vector))
        if not _is_sure(float(norm)):
            parts = (torch.linalg.vector_norm(x, dtype=torch.float64) for x in self.tiles(vector))
            norm.fill_(math.hypot(*map(float, parts)))
        return norm


def _blocks_of(pieces: Sequence[Piece], granularity: str | None) -> Iterator[_Block]:
    if granularity in (None, "fragment"):
        yield _Block(0, 0, 1, sum(piece.num_elements for piece in pieces))
        return
    start = unit = 0
    for piece in pieces:
        rows = piece.rows if granularity == "row" else 1
        columns = piece.num_elements // rows
        step = max(1, _PORTION // columns)
        for row in range(0, rows, step):
            yield _Block(start + row * columns, unit + row, min(step, rows - row), columns)
        start = start + piece.num_elements
        unit = unit + rows


class _Accumulator:
    """RDA over units of a granularity, or the weighted average without one."""

    def __init__(self, fragment: Fragment, granularity: str | None) -> None:
        self._is_rda = granularity is not None
        self._blocks = list(_blocks_of(fragment.pieces, granularity))
        self._count = 0
        self._total_weight = 0.0
        self._unit_weight = 0.0
        self._vectors = torch.zeros(fragment.num_elements)
        self._directions = torch.zeros(fragment.num_elements)
        self._norms = torch.zeros(sum(x.rows for x in self._blocks), dtype=torch.float64)

    def add(self, vector: Tensor, weight: float) -> None:
        if weight == 0:
            return
        self._total_weight += weight
        self._unit_weight = self._unit_weight or weight
        relative = weight / self._unit_weight
        if relative > _MAX_RELATIVE_WEIGHT:
            for sums in (self._vectors, self._norms, self._directions):
                sums.mul_(1 / relative)
            self._unit_weight = weight
            relative = 1.0
        lengths = torch.cat([block.norms(vector) for block in self._blocks])
        is_zero = lengths < MIN_NORM
        self._norms.add_(lengths.masked_fill(is_zero, 0), alpha=relative)
        factors = (relative / lengths).masked_fill_(is_zero, 0).float()[:, None]
        for block in self._blocks:
            tiles = map(block.tiles, (vector, self._vectors, self._directions))
            for part, total, direction in zip(*tiles, strict=True):
                if self._count:
                    total.add_(part, alpha=relative)
                else:
                    total.copy_(part)
                direction.addcmul_(part, block.own(factors))
        self._count += 1

    def result(self) -> Tensor:
        if self._count <= 1:
            return self._vectors
        total = self._total_weight / self._unit_weight
        if not self._is_rda:
            return self._vectors / total
        merged = torch.empty_like(self._vectors)
        for block in self._blocks:
            directions = block.of(self._directions)
            target = block.of(merged)
            lengths = _row_norms(directions)
            cancelled = lengths < MIN_DIRECTION * total
            scales = (block.own(self._norms) / total / lengths).masked_fill_(cancelled, 0).float()
            torch.mul(directions, scales[:, None], out=target)
            target[cancelled] = block.of(self._vectors)[cancelled] / total
        return merged


def _norm(vector: Tensor) -> float:
    return float(_row_norms(vector.view(1, -1)))


def _is_sure(norm: float) -> bool:
    """Whether a norm from fp32 squares has neither underflowed nor overflowed."""
    return 1e-12 <= norm < math.inf


def _row_norms(matrix: Tensor) -> Tensor:
    norms: Tensor
    if matrix.shape[1] >= 2 * _NORM_BLOCK:
        norms = _by_blocks([matrix])
    else:
        norms = torch.linalg.vector_norm(matrix, dim=1).double()
    if doubtful := [row for row, norm in enumerate(norms.tolist()) if not _is_sure(norm)]:
        rows = matrix if len(matrix) == 1 else matrix[doubtful]
        norms[doubtful] = torch.linalg.vector_norm(rows, dim=1, dtype=torch.float64)
    return norms


def _by_blocks(parts: Sequence[Tensor]) -> Tensor:
    """Norms of the rows of matrices side by side; only the last may end within a block."""
    blocks = []
    tail = None
    for part in parts:
        num_rows, num_columns = part.shape
        body = part
        if rest := num_columns % _NORM_BLOCK:
            body = part[:, :-rest]
            tail = torch.linalg.vector_norm(part[:, -rest:], dim=1)
        body = body.view(num_rows, num_columns // _NORM_BLOCK, _NORM_BLOCK)
        blocks.append(torch.linalg.vector_norm(body, dim=2))
    squares = torch.cat(blocks, dim=1).double().square().sum(dim=1)
    if tail is not None:
        squares += tail.double().square()
    return squares.sqrt()
