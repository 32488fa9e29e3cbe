"""Reads the data positions of all releases.

A position is two JSON values: ``starts`` tells how each loader began its epoch, and ``places`` how
far each has been read. Both list the loaders under the key ``marks``.

- Release 0.3.0 stored only the number of batches of the script's first loader.
- Release 0.4.0 stored the two lists alone, without sources, trainer, run or shard.
- Release 0.5.0 stored ``tallies`` in place of ``sources``, one for each batch size of a source.
  Like 0.4.0, it described a loader by a text in its mark, and had no ``details``.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

Json = dict[str, Any]


def upgrade_record(starts: Any, places: Any, local_step: int) -> tuple[Json, Json]:  # noqa: ANN401
    """Returns the parsed ``starts`` and ``places`` of any release, with all of today's keys.

    ``sources`` is None if none were counted.

    Raises:
        ValueError, TypeError, KeyError: the form is unknown.
    """
    if isinstance(starts, list):
        starts = {"marks": starts, "tallies": [], "run_uid": "", "shard": None}
        places = {"marks": places, "trainer": {}}
    details = starts.get("details") or [
        {"loader": _parse_description(mark["loader"]), "batch": []} for mark in starts["marks"]
    ]
    places = {"sources": None} | places
    if places["sources"] is None:
        places["sources"] = _convert_tallies(starts["tallies"], local_step) or None
    return starts | {"details": details}, places


def _parse_description(text: str) -> Json:
    """Returns a ``LoaderKind``'s fields for a text like "Subset of 90 with RandomSampler of 90"."""
    parts = re.findall(r"(?:^| with )(.+?) of (?:(\d+)|any length)", text)
    workers = re.search(r" and (\d+) workers$", text)
    return {
        "classes": [name for name, _ in parts],
        "lengths": [int(length or 0) for _, length in parts],
        "num_workers": int(workers[1]) if workers else None,
    }


def _convert_tallies(tallies: list[Any], local_step: int) -> list[Any]:
    """Returns the fields of a ``SourceCount`` for each tally, which holds the count at step 0."""
    return [
        (name, 0, num_shares, max(at_step_0 + local_step * per_step, 0), per_step)
        for name, per_step, num_shares, at_step_0 in tallies
    ]


@dataclass(frozen=True, slots=True)
class BareCount:
    """A position of release 0.3.0. It does not describe its loader, so it cannot become a record.

    Attributes:
        num_batches: the batches that the script's first loader had given.
        loader_state: that loader's ``state_dict`` and its epoch, if it has a state.
        stored: the stored form, which checkpoints keep until a loader has resumed.
    """

    num_batches: int
    loader_state: tuple[Any, int] | None
    stored: Json

    @classmethod
    def read(cls, state: Mapping[str, Any]) -> Self | None:
        """Returns the count in a checkpoint's data position, or None if it holds none."""
        if "batches" not in state:
            return None
        loader_state = (state["loader"], state["epoch"]) if "loader" in state else None
        return cls(state["batches"], loader_state, dict(state))

    def choose_seed(self, default: int | None) -> int | None:
        """Returns the shuffle seed of the interrupted epoch, or ``default`` if none was stored."""
        seed: int | None = self.stored.get("seed", default)
        return seed

    def for_other_rank(self) -> Self:
        """Returns the count without the state and the seed, which belong to the saving rank."""
        stored = {key: x for key, x in self.stored.items() if key not in ("loader", "seed")}
        return replace(self, loader_state=None, stored=stored)
