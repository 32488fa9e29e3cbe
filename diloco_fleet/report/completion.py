"""Reads from a run directory whether its run is complete, without starting a synchronizer."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from decoupled_diloco.settings import RunSettings
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.report.records import last_round, tokens_at_completion
from diloco_fleet.run_files import RunFiles


def is_complete(files: RunFiles, run: RunSettings) -> bool:
    """Whether a synchronizer has committed the last global step."""
    if run.total_tokens:
        return run.total_tokens <= tokens_at_completion(files.metrics)
    newest = last_round(files.metrics)
    return newest is not None and 0 < run.total_global_steps <= newest.global_step


def describe_completion(files: RunFiles, run: RunSettings, command: Sequence[str]) -> str:
    """Says that a complete run trains nothing. Call it before its settings are written anew."""
    if run.total_tokens:
        end = f"{tokens_at_completion(files.metrics):,} tokens"
    else:
        newest = last_round(files.metrics)
        assert newest is not None, "complete"
        end = f"global step {newest.global_step}"
    text = f"{files.root} is already complete at {end}: nothing is trained, and its model stays"
    before = stored_fleet(files.config).command
    if before and before != tuple(command):
        return f"{text}, although the command is no longer `{shlex.join(before)}`"
    return f"{text}, even if the script has changed" if before else text
