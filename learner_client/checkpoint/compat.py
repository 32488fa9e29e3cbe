"""Reads the checkpoint files of all releases. `upgrade_tensors` gives them today's keys.

- Releases 0.3.0 to 0.8.0 added a marker of the format, at which still earlier ones stopped.
- Releases 0.3.0 and 0.4.0 stored an island's index as lists of every tensor of every rank.

Two more conversions need the script's model or optimizer, and so happen when a file is restored: a
wrapper's prefixes (``compat.prefixes``), and the optimizer states that ``model.compat`` describes.
"""

from collections.abc import Mapping
from typing import Any, Final

from decoupled_diloco.errors import invalid
from learner_client.checkpoint.outline import Tensors, json_from, json_tensor, unflatten
from learner_client.core.rank_table import table_json

_FORMAT_PREFIX: Final = "checkpoint format "
_READABLE_FORMATS: Final = (f"{_FORMAT_PREFIX}2,", f"{_FORMAT_PREFIX}3,")

USED_IN_ANY_TERM: Final = b"used\n"
"""Release 0.2.0 marks a used file so. Later ones write the term that began with the restore."""


def upgrade_tensors(stored: Tensors) -> Tensors:
    """Returns a file's tensors in the form of ``TrainingState.to_dict``.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the file is marked with a later format.
    """
    tensors = {key: value for key, value in stored.items() if not key.startswith(_READABLE_FORMATS)}
    if later := [key for key in tensors if key.startswith(_FORMAT_PREFIX)]:
        raise invalid(
            f"the training state has {later[0]}; start without it, or upgrade this learner"
        )
    if "extra.ranks" in tensors:
        tensors["extra.index"] = json_tensor(_upgrade_index(json_from(tensors.pop("extra.ranks"))))
    return tensors


def numbered_groups_in(extra: Tensors) -> dict[str, dict[str, Any]]:
    """Returns the learned group values that releases up to 0.7.0 kept outside the notes."""
    key = "@optimizer groups"
    return unflatten(key, extra) if key in extra else {}


def _upgrade_index(listed: Mapping[str, Any]) -> dict[str, Any]:
    ranks = listed["ranks"]
    return {
        "token": listed["token"],
        "sources": [rank["source"] for rank in ranks],
        "is_partitioned": ranks[0].get("is_partitioned"),
        "boxes": table_json(rank["boxes"] for rank in ranks),
        "kinds": table_json(map(_kinds_of, ranks)),
    }


def _kinds_of(rank: Mapping[str, Any]) -> Any:  # noqa: ANN401 - JSON
    """Returns the ``kinds`` of a rank's optimizer state, of which release 0.3.0 listed the keys.

    Each tensor is taken to have the shape of its parameter's shard, until its file shows otherwise.
    """
    if "kinds" in rank:
        return rank["kinds"]
    kinds = {}
    for key in rank["inner"]:
        parameter = key.removeprefix("optimizer.").rpartition(".")[0]
        shape = tuple(stop - start for start, stop in rank["boxes"].get(parameter, ()))
        kinds[key] = (shape, "", "")
    return kinds
