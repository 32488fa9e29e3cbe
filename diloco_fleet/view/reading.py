"""Reads a run for a report or a comparison, from its files or from its leader."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import curves_from
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import Curves
from diloco_fleet.admin.status import LEADING, StatusClient
from diloco_fleet.admin.target import Place, open_target
from diloco_fleet.report.evidence import Evidence, curve_files, from_folder, from_hub, read_curves
from diloco_fleet.run_files import RunFiles, is_running


class RunReader(NamedTuple):
    """Each call reads the run anew.

    Attributes:
        evidence: returns all that is known.
        curves: returns only the curves, and whether they are known to be final.
    """

    evidence: Callable[[], Evidence]
    curves: Callable[[], tuple[Curves, bool]]


@contextmanager
def open_run(place: Place, flags: Mapping[str, object]) -> Iterator[RunReader]:
    """Yields the reader of the run at a place. Raises as `open_target`."""
    if isinstance(place, Path):
        yield RunReader(partial(from_folder, place), partial(_stored_curves, RunFiles(place)))
        return
    with (
        open_target(flags, place) as target,
        closing(StatusClient(target.address, target.security)) as client,
    ):
        yield RunReader(partial(_served_evidence, client), partial(_served_curves, client))


def _stored_curves(files: RunFiles) -> tuple[Curves, bool]:
    has_ended = presence.is_file(files.config) and not is_running(files)
    return read_curves(curve_files(files.root)), has_ended


def _served_evidence(client: StatusClient) -> Evidence:
    status = _ask_leader(client)
    run = from_hub(curves_from(status.curves), status.run_id)
    if status.state != "complete":
        run = replace(run, outcome="running")
    if status.health.state != "stalled":
        return run
    problems = (f"the run is stalled: {status.health.message}",)
    return replace(run, metrics=replace(run.metrics, problems=problems))


def _served_curves(client: StatusClient) -> tuple[Curves, bool]:
    """They are final once each evaluation is that of the last step."""
    status = _ask_leader(client)
    curves = curves_from(status.curves)
    steps = {curve[-1].global_step for curve in curves.evaluations.values()}
    return curves, status.state == "complete" and steps <= {status.global_step}


def _ask_leader(client: StatusClient) -> admin_pb2.GetStatusResponse:
    status = client.status(lists_curves=True)
    if status.role != LEADING:
        raise DilocoError(Reason.UNAVAILABLE, "no synchronizer leads; give all their addresses")
    return status
