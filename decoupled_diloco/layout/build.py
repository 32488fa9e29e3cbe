"""The layout: the assignment of tensors, or pieces of tensors, to fragments (paper appendix C).

Every process of a run computes the layout on its own and must get the same one, so it depends on
nothing but the set of tensors (not their order) and the settings. ``fingerprint`` proves it.

Fragments are of one role, because the role decides how a fragment is merged. Here this layout
departs from the paper, whose fragment 0 holds everything outside the transformer blocks: with the
strategies ``layer`` and ``tensor`` fragment 0 holds the embedding role alone, and other tensors
without a block (a final norm, an untied output head) join the smallest body fragment. A model
without embeddings keeps the paper's fragment 0.
"""

import contextlib
import hashlib
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from decoupled_diloco.errors import UsageError
from decoupled_diloco.layout.parts import (
    AUTO,
    Fragment,
    Role,
    Strategy,
    TensorSpec,
    check_num_tensors,
    impossible,
)
from decoupled_diloco.layout.strategies import (
    choose_strategy,
    cut_roles,
    natural_key,
    whole_tensors,
)

_FINGERPRINT_FORMAT: Final = "layout/1"
"""Changes whenever the same tensors and settings give other fragments than before."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """Tensors, and the fragments that hold each of their elements exactly once.

    Attributes:
        tensors: in canonical order (dotted names, integer components by value).
        fragments: by index; all non-empty.
        strategy: how the fragments were made.
        fingerprint: SHA-256 (hex) over names, shapes, dtypes, roles, aliases, strategy and P. The
            same in every process and Python version. Give it only for a run with other names.
    """

    tensors: tuple[TensorSpec, ...]
    fragments: tuple[Fragment, ...]
    strategy: Strategy
    fingerprint: str = ""

    def __post_init__(self) -> None:
        if not self.fingerprint:
            fingerprint = _fingerprint(self.tensors, self.strategy, len(self.fragments))
            object.__setattr__(self, "fingerprint", fingerprint)

    @property
    def num_fragments(self) -> int:
        """P, the number of fragments that there are (at most the number asked for)."""
        return len(self.fragments)

    @property
    def num_parameters(self) -> int:
        """Number of trainable elements, tied tensors counted once."""
        return sum(spec.num_elements for spec in self.tensors)


def build_layout(
    tensors: Sequence[TensorSpec], *, strategy: Strategy, num_fragments: int, overlap: int
) -> Layout:
    """Spreads the tensors over at most ``num_fragments`` fragments.

    P is ``num_fragments`` or as many as model and strategy allow, whichever is less. Bounds, where
    mean is a role's size over the number of its fragments: ``balanced`` body fragments hold at most
    4/3 of the bytes of the best possible partition; ``sub-tensor`` fragments hold at most mean plus
    one granule (row, or column of a 2-d embedding) of elements.

    Args:
        tensors: in any order, tied tensors once.
        strategy: see ``Strategy``.
        num_fragments: P as set.
        overlap: tau, the rounds in flight, each of another fragment. P must exceed it, unless even
            ``sub-tensor`` gives no more; the leader then keeps fewer rounds in flight.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE``: no tensors or too many, a name twice, or P not above
            ``overlap``.
    """
    check_num_tensors(len(tensors))
    _check_names(tensors)
    ordered = sorted(tensors, key=natural_key)
    by_role = {
        role: specs
        for role in (Role.EMBEDDING, Role.BODY)
        if (specs := [spec for spec in ordered if spec.role == role])
    }
    if num_fragments < len(by_role):
        raise impossible(
            f"num_fragments = {num_fragments} is too small: the model has tensors of "
            f"{len(by_role)} roles ({', '.join(by_role)}), which need a fragment each; "
            f"set num_fragments to at least {max(len(by_role), overlap + 1)}"
        )
    if strategy is Strategy.SUB_TENSOR:
        bins = cut_roles(by_role, num_fragments)
    else:
        bins = whole_tensors(by_role, strategy, num_fragments)
    _check_overlap(len(bins), strategy, num_fragments, overlap)
    fragments = tuple(
        Fragment(index=index, role=role, pieces=tuple(pieces))
        for index, (role, pieces) in enumerate(bins)
    )
    return Layout(tensors=tuple(ordered), fragments=fragments, strategy=strategy)


class LayoutSettings(Protocol):
    """The part of ``RunSettings`` that decides the layout."""

    @property
    def strategy(self) -> str:
        """A value of `Strategy`, or `AUTO`."""

    @property
    def num_fragments(self) -> int:
        """P."""

    @property
    def overlap(self) -> int:
        """Tau."""


def layout_in(
    settings: LayoutSettings, tensors: Sequence[TensorSpec], fingerprint: str = ""
) -> Layout:
    """The layout that the settings of a run give to tensors; raises as `build_layout`.

    Args:
        settings: settings of the run.
        tensors: as for `build_layout`.
        fingerprint: the fingerprint of a layout that was fixed earlier, if any. `AUTO` then picks
            the strategy that reproduces it, and chooses by size only if none does.
    """
    build = partial(
        build_layout, tensors, num_fragments=settings.num_fragments, overlap=settings.overlap
    )
    if settings.strategy != AUTO:
        return build(strategy=Strategy(settings.strategy))
    if fingerprint:
        for strategy in (Strategy.BALANCED, Strategy.SUB_TENSOR, Strategy.TENSOR, Strategy.LAYER):
            with contextlib.suppress(UsageError):
                if (layout := build(strategy=strategy)).fingerprint == fingerprint:
                    return layout
    return build(strategy=choose_strategy(tensors, settings.num_fragments, settings.overlap))


def first_difference(ours: Sequence[TensorSpec], theirs: Sequence[TensorSpec]) -> str | None:
    """Returns a sentence on the first tensor that differs and how; None where none does.

    "First" is in canonical order of names. "here" in the sentence is ``ours``, "there" ``theirs``.
    """
    here = {spec.name: spec for spec in ours}
    there = {spec.name: spec for spec in theirs}
    differing = (x for name, x in (here | there).items() if here.get(name) != there.get(name))
    for spec in sorted(differing, key=natural_key):
        name = spec.name
        if name not in there:
            return f"tensor {name!r} of shape {spec.shape} is missing there{_tied(name, theirs)}"
        if name not in here:
            return f"tensor {name!r} of shape {spec.shape} is extra there{_tied(name, ours)}"
        for what in ("shape", "dtype", "role", "aliases"):
            our_value = getattr(here[name], what)
            their_value = getattr(there[name], what)
            if our_value != their_value:
                return f"tensor {name!r} has {what} {our_value} here and {their_value} there"
    return None


def _tied(name: str, specs: Sequence[TensorSpec]) -> str:
    """Explains a name that one side has as a tensor and the other as an alias."""
    for spec in specs:
        if name in spec.aliases:
            return f" as a tensor of its own: one side ties it to {spec.name!r}, the other does not"
    return ""


def _check_names(tensors: Sequence[TensorSpec]) -> None:
    if not tensors:
        raise impossible("the model has no trainable tensors; set requires_grad on some")
    seen: set[str] = set()
    for spec in tensors:
        for name in (spec.name, *spec.aliases):
            if name in seen:
                raise impossible(
                    f"tensor {name!r} is listed twice; list a tied tensor once, with aliases", name
                )
            seen.add(name)


def _check_overlap(found: int, strategy: Strategy, num_fragments: int, overlap: int) -> None:
    if found > overlap:
        return
    need = f"overlap = {overlap} needs at least {overlap + 1} fragments"
    if num_fragments <= overlap:
        raise impossible(f"{need}, but num_fragments = {num_fragments}; raise it or lower overlap")
    if strategy is Strategy.SUB_TENSOR:
        return
    finer = [Strategy.TENSOR, Strategy.BALANCED, Strategy.SUB_TENSOR]
    if strategy in finer:
        finer = finer[finer.index(strategy) + 1 :]
    lower = f"set overlap to at most {found - 1}, or " if found > 1 else ""
    raise impossible(
        f"{need}, but this model with strategy {str(strategy)!r} gives only {found}; "
        f"{lower}try strategy {' or '.join(repr(str(s)) for s in finer)}"
    )


def _fingerprint(tensors: Iterable[TensorSpec], strategy: Strategy, num_fragments: int) -> str:
    rows = [[t.name, list(t.shape), t.dtype, str(t.role), list(t.aliases)] for t in tensors]
    text = json.dumps(
        [_FINGERPRINT_FORMAT, str(strategy), num_fragments, rows], separators=(",", ":")
    )
    return hashlib.sha256(text.encode("ascii")).hexdigest()
