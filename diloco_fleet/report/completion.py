"""Reads from a run's files whether it is complete and where it stopped, without a synchronizer."""

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from decoupled_diloco import presence
from decoupled_diloco.files import storage_errors
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.records import list_records
from decoupled_diloco.storage.store_format import STORES_OF_A_RUN, group_name
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.report.evidence import curve_files, from_hub, read_curves
from diloco_fleet.report.records import last_outcome, last_round, synchronizer_tails
from diloco_fleet.run_files import RunFiles


class Stop(NamedTuple):
    """Where a run stands whose synchronizers do not answer.

    Attributes:
        outcome: as in the report.
        global_step: that of the newest record in its stores.
        time: when that was written, as a unix time.
    """

    outcome: str
    global_step: int
    time: float


def find_stop(files: RunFiles) -> Stop | None:
    """Reads a run directory or a store; None if it has no record.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW or STORAGE_FAILED.
    """
    stores = (files.root, *(files.root / name for name in STORES_OF_A_RUN))
    with storage_errors(files.root, "reading"):
        records = [x for store in stores for x in list_records(store / group_name(0))]
        if (newest := max(records, default=None)) is None:
            return None
        time = newest.path.stat().st_mtime
    if presence.exists(files.fleet):
        outcome = last_outcome(files.metrics) or "unknown"
    else:
        outcome = from_hub(read_curves(curve_files(files.root)), "").outcome
    return Stop(outcome=outcome, global_step=newest.global_step, time=time)


def is_complete(files: RunFiles, run: RunSettings) -> bool:
    """Whether a synchronizer has committed the last global step."""
    return 0 < (run.total_tokens or run.total_global_steps) <= _reached(files, run)


def _reached(files: RunFiles, run: RunSettings) -> int:
    """Returns how far a run has come, in the unit of its length."""
    if not run.total_tokens:
        return newest.global_step if (newest := last_round(files.metrics)) else 0
    # Only a leader's completion tells the tokens, and only if no round has followed it.
    tails = synchronizer_tails(files.metrics)
    end = max(tails.hub_marks("complete"), key=lambda x: x.time, default=None)
    if end is None or any(x.time > end.time for x in tails.rounds):
        return 0
    num_tokens = end.values.get("num_tokens")
    return num_tokens if isinstance(num_tokens, int) else 0


def describe_completion(files: RunFiles, run: RunSettings, command: Sequence[str]) -> str:
    """Says that a complete run trains nothing. Call it before its settings are written anew."""
    reached = _reached(files, run)
    end = f"{reached:,} tokens" if run.total_tokens else f"global step {reached}"
    text = f"{files.root} is already complete at {end}: nothing is trained, and its model stays"
    before = stored_fleet(files.config).command
    if before and before != tuple(command):
        return f"{text}, although the command is no longer `{shlex.join(before)}`"
    return f"{text}, even if the script has changed" if before else text
