"""Reads a run for a report or a comparison, from its files or from its leader."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import curves_from
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import Curves
from diloco_fleet.admin.status import LEADING, StatusClient
from diloco_fleet.admin.target import Place, open_target
from diloco_fleet.report.evidence import Evidence, curve_files, from_folder, from_hub, read_curves
from diloco_fleet.run_files import RunFiles, is_running


@contextmanager
def open_run(place: Place, flags: Mapping[str, object]) -> Iterator[Path | StatusClient]:
    """Yields the folder of the run at a place, or else its hub. Raises as `open_target`."""
    if isinstance(place, Path):
        yield place
        return
    with open_target(flags, place) as target, closing(target.connect()) as client:
        yield client


def read_evidence(run: Path | StatusClient) -> Evidence:
    """Returns all that is known of a run now. Raises as `from_folder`, or UNAVAILABLE."""
    if isinstance(run, Path):
        return from_folder(run)
    status = _ask_leader(run)
    known = from_hub(curves_from(status.curves), status.run_id)
    if status.health.state == "stalled":
        problems = (f"the run is stalled: {status.health.message}",)
        known = replace(known, metrics=replace(known.metrics, problems=problems))
    return known if status.state == "complete" else replace(known, outcome="running")


def poll_curves(run: Path | StatusClient) -> tuple[Curves, bool]:
    """Returns only the curves, and whether they are known to be final."""
    if isinstance(run, Path):
        has_ended = presence.is_file(RunFiles(run).config) and not is_running(RunFiles(run))
        return read_curves(curve_files(run)), has_ended
    status = _ask_leader(run)
    curves = curves_from(status.curves)
    steps = {curve[-1].global_step for curve in curves.evaluations.values()}
    return curves, status.state == "complete" and steps <= {status.global_step}


def _ask_leader(client: StatusClient) -> admin_pb2.GetStatusResponse:
    status = client.status(lists_curves=True)
    if status.role != LEADING:
        raise DilocoError(Reason.UNAVAILABLE, "no synchronizer leads; give all their addresses")
    return status
