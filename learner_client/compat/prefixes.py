"""Translates the names of runs and checkpoints that have a wrapper's prefix.

Releases up to 0.3.0 removed only the wrapper of DDP. A run that one of them began keeps its names
and its fingerprint. Everything within a learner, and every new checkpoint, has the model's names.
"""

from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.layout import Layout, TensorSpec, layout_in
from decoupled_diloco.settings import RunSettings


@dataclass(frozen=True, slots=True)
class Prefixes:
    """The prefixes of one kind of wrapper.

    Attributes:
        first: precedes a tensor's first name.
        others: precede further names, if the wrapper holds the model twice.
    """

    first: str
    others: tuple[str, ...] = ()

    def added(self, *names: str) -> list[str]:
        """Returns all stored names for the model's ``names``."""
        return [prefix + name for prefix in (self.first, *self.others) for name in names]

    def removed(self, name: str) -> str:
        """Returns the model's name for a stored one."""
        found = (x for x in (self.first, *self.others) if name.startswith(x))
        return name.removeprefix(next(found, ""))

    def spec(self, spec: TensorSpec) -> TensorSpec:
        """Returns a tensor as the run describes it."""
        if self == NO_PREFIXES:
            return spec
        name, *aliases = self.added(spec.name, *spec.aliases)
        return replace(spec, name=name, aliases=tuple(aliases))


NO_PREFIXES: Final = Prefixes("")
KNOWN_PREFIXES: Final = (
    NO_PREFIXES,
    Prefixes("module."),  # DeepSpeed and Megatron
    Prefixes("module.module."),  # Megatron in 16 bits
    Prefixes("_forward_module.", ("_original_module.",)),  # Fabric
    Prefixes("_forward_module.module.", ("_original_module.",)),  # Fabric with DDP
)


def prefixes_in(stored: Collection[str], own: Container[str]) -> Prefixes:
    """Returns the prefixes that explain the most ``stored`` names as a model's ``own``.

    If the names fit as they are, it returns `NO_PREFIXES`.
    """

    def count(prefixes: Prefixes) -> int:
        return sum(x.startswith(prefixes.first) and prefixes.removed(x) in own for x in stored)

    return max(KNOWN_PREFIXES, key=count)


def layout_matching(
    settings: RunSettings, tensors: Sequence[TensorSpec], fingerprint: str
) -> Layout:
    """Like ``layout_in``, but the ``fingerprint`` may also be that of the prefixed tensors.

    The layout then has that fingerprint and the model's names. A prefix changes no fragment.
    """
    layout = layout_in(settings, tensors, fingerprint)
    for prefixes in KNOWN_PREFIXES[1:] if fingerprint not in ("", layout.fingerprint) else ():
        stored = layout_in(settings, [prefixes.spec(x) for x in tensors], fingerprint)
        if stored.fingerprint == fingerprint:
            own = layout_in(settings.resolved(stored.strategy), tensors)
            return replace(own, fingerprint=fingerprint)
    return layout
