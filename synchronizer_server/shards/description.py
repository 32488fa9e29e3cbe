"""Describes a run to a shard or a relay, in commands of bounded size."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, Final

from decoupled_diloco.errors import conflict
from decoupled_diloco.layout import Layout, Role
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import shard_pb2 as pb
from synchronizer_server.merge.accumulate import Granularity, MergeMethod, units_of
from synchronizer_server.store.remembering import remembering_last
from synchronizer_server.store.run_layout import layout_from

_DESCRIPTION_CHARS: Final = MAX_MESSAGE_BYTES - (1 << 16)

_to_json = remembering_last(json.dumps)

_MAX_SQUARES: Final = (MAX_MESSAGE_BYTES - 1024) // 8
"""The fp64 values that a command holds beside its other fields."""


@remembering_last
def _from_json(text: str) -> Any:  # noqa: ANN401 - unchecked JSON
    # Without a Python hook, the parser keeps the interpreter's lock and delays the heartbeats.
    return json.loads(text, object_hook=lambda value: value)


def describe_run(layout: object, settings: Mapping[str, object]) -> list[pb.ShardRun]:
    """Returns the messages for a `layout_description` and some settings, which are in the last."""
    text = _to_json({"layout": layout})
    size = _DESCRIPTION_CHARS
    *parts, last = (text[at : at + size] for at in range(0, len(text), size))
    return [
        *(pb.ShardRun(description_json=part, is_continued=True) for part in parts),
        pb.ShardRun(description_json=last, settings_json=json.dumps(settings)),
    ]


def read_run(description: str, settings_json: str) -> tuple[Layout, RunSettings]:
    """Undoes `describe_run`, without the settings that only a later release knows. It is slow.

    Raises:
        DilocoError: MALFORMED; as `layout_from`, or for an outer optimizer that is not installed.
    """
    known = {field.name for field in dataclasses.fields(RunSettings)}
    try:
        settings = RunSettings(**{k: v for k, v in json.loads(settings_json).items() if k in known})
        return layout_from(_from_json(description), settings), settings
    except MissingOptimizerError:
        raise
    except (ValueError, TypeError, AttributeError) as error:
        raise malformed(f"the description of the run cannot be read: {error}") from None


def check_norms_fit(layout: Layout, settings: RunSettings) -> None:
    """Raises UsageError CONFIG_CONFLICT if a fragment has too many rows for a merge on shards."""
    if settings.merge == MergeMethod.AVERAGE or settings.granularity != Granularity.ROW:
        return
    for fragment in layout.fragments:
        count = len(units_of(fragment.pieces, Granularity.ROW).ends)
        if fragment.role is not Role.EMBEDDING and count > _MAX_SQUARES:
            raise conflict(
                f"with granularity row, fragment {fragment.index} needs {count:,} norms, but "
                f"shards exchange at most {_MAX_SQUARES:,}; use more fragments, granularity "
                "tensor, or no shards"
            )
