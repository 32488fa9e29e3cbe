"""A long run's events in a few minutes, and what must hold after them in any deployment."""

import json
import re
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import curves_from
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse as Status
from diloco_fleet.admin.status import StatusClient, find_leader
from learner_client import RunSettings, wait_for_settings
from tests.support.story.deployment import SYNCHRONIZERS, Deployment
from tests.support.story.script import (
    BATCH,
    LENGTH,
    SOURCES,
    STAGES,
    build_model,
    held_out_loss,
    weights_at,
)

FIRST_BUDGET, BUDGET = 6000 * BATCH, 8000 * BATCH
NEW_H = 24
PACE_S, LAST_PACE_S = 0.15, 0.015
"""The first budget lasts for minutes, and the rest of the run then takes less than one."""
LONGEST_GAP = 48
"""Global steps between two training losses. A killed leader takes those of a few syncs with it."""


class Step(NamedTuple):
    """A line of the script's own log."""

    global_step: int
    progress: float
    is_bad: bool
    samples: list[int]


def evaluations(status: Status) -> list[tuple[int, float]]:
    curve = curves_from(status.curves).evaluations.get("loss", ())
    return [(x.global_step, x.value) for x in curve]


def samples_in(steps: list[Step]) -> list[int]:
    return [sample for step in steps for sample in step.samples]


def shares_in(steps: list[Step]) -> dict[str, float]:
    counts = Counter(SOURCES[sample // LENGTH] for sample in samples_in(steps))
    return {name: count / counts.total() for name, count in counts.items()}


class Story:
    """Operates a fleet as the manual says. Each event is followed by training and evaluations."""

    def __init__(self, fleet: Deployment) -> None:
        self._fleet = fleet
        self._sites: set[str] = set()
        self._leader = ""
        self._curve: list[tuple[int, float]] = []

    def run(self) -> str:
        """Lives through all events, and returns the figures of the finished run."""
        self._fleet.start_hub(num_learners=2, data_mode="leases", total_tokens=FIRST_BUDGET)
        self._add_sites("east", "west")
        self._kill_the_leader()
        self._add_sites("north")
        self._drain("west")
        settings = self._extend_the_budget_and_change_h()
        kept, bad = self._roll_back_past_bad_data()
        assert self._settings() == settings
        export = self._fleet.finish()
        status = self._wait_for(lambda x: x.state == "complete", "the run is complete")
        figures = (
            self._check_curves(status),
            self._check_data(status, kept, bad),
            self._check_mixture(status, kept + self._steps()),
            self._check_model(status, export),
        )
        return "; ".join(figures)

    # -- events ------------------------------------------------------------------------------

    def _add_sites(self, *sites: str) -> None:
        self._fleet.diloco("certs", "issue", *(f"learner/{x}-0" for x in sites))
        for site in sites:
            self._fleet.start_site(site, PACE_S)
            self._sites.add(site)
        assert all(x.release for x in self._train_on().learners)

    def _kill_the_leader(self) -> None:
        term = self._status().claim.term
        self._fleet.kill(self._leader)
        self._wait_for(lambda x: x.claim.term > term, "a new term")
        self._train_on()

    def _drain(self, site: str) -> None:
        self._fleet.diloco("drain", f"{site}-0", f"--address={self._address}")
        self._fleet.remove_drained(site)
        self._sites.remove(site)
        self._train_on()

    def _extend_the_budget_and_change_h(self) -> RunSettings:
        before, changes = self._settings(), {"total_tokens": BUDGET, "sync_interval": NEW_H}
        assert before.sync_interval != NEW_H
        self._fleet.change_settings(**changes)
        first = self._train_on()
        after = self._settings()
        assert after == replace(before, **changes)
        # The scripts were not restarted, yet their schedules follow the new budget.
        last = self._train_on()
        for site in self._sites:
            step = [x for x in self._steps(site) if x.global_step < last.global_step][-1]
            assert first.num_tokens <= step.progress * BUDGET <= last.num_tokens
        assert last.totals.measured_h > 0.9 * NEW_H
        return after

    def _roll_back_past_bad_data(self) -> tuple[list[Step], set[int]]:
        """Returns the steps before the snapshot, and the bad samples."""
        said = self._fleet.diloco("snapshot", f"--address={self._address}")
        snapshot, step = re.findall(r"snapshot (\d+\.(\d+))", said)[-1]
        assert all(f"{site}-0" in said.partition("left out")[0] for site in self._sites), said
        healthy = evaluations(self._status())[-1][1]
        (spoiled := self._fleet.shared / "spoiled").touch()
        self._wait_for(lambda x: evaluations(x)[-1][1] > 3 * healthy, "the held-out loss spikes")
        spoiled.unlink()
        self._train_on()

        self._fleet.stop_sites()
        steps = self._steps()
        for log in self._fleet.shared.glob("*.steps"):
            log.rename(log.with_suffix(".earlier"))
        self._fleet.roll_back(snapshot)
        status = self._status()
        assert status.global_step == int(step)
        assert max(evaluations(status)[-1][0], status.curves.losses[-1].global_step) <= int(step)
        self._curve = [x for x in self._curve if x[0] < int(step)]
        self._check_curve_is_kept(status)
        for site in sorted(self._sites):
            self._fleet.start_site(site, LAST_PACE_S)
        bad = samples_in([x for x in steps if x.is_bad])
        return [x for x in steps if x.global_step < int(step)], set(bad)

    # -- the finished run --------------------------------------------------------------------

    def _check_curves(self, status: Status) -> str:
        num_restored, (_, restored) = len(self._curve), self._curve[-1]
        self._check_curve_is_kept(status)
        values = [value for _, value in evaluations(status)]
        assert len(values) > num_restored + 3
        assert max(values[num_restored:]) < 2 * restored, "the spike is gone"
        assert values[-1] < restored < values[0]

        self._fleet.diloco("report", self._address)
        curves = json.loads((self._fleet.folder / "curve_points.json").read_text())
        assert [value for _, _, value in curves["evaluation loss"]] == values
        for points in curves.values():
            assert all(x[0] < y[0] and x[1] <= y[1] for x, y in pairwise(points))
            assert points[-1][0] == status.global_step
        gap = max(y - x for x, y in pairwise([0, *(x[0] for x in curves["training loss"])]))
        assert gap <= LONGEST_GAP
        return f"{len(values)} evaluations; training losses at most {gap} global steps apart"

    def _check_data(self, status: Status, kept: list[Step], bad: set[int]) -> str:
        """Counts by the script's own log, in which a sample is a token."""
        trained = samples_in(kept + self._steps())
        assert bad
        assert bad.isdisjoint(samples_in(self._steps()))
        assert BUDGET <= status.num_tokens <= 1.05 * BUDGET
        assert len(trained) == pytest.approx(BUDGET, rel=0.05)
        # Only the steps that a failover, a drain or a restart keeps from the model come again.
        num_repeated = len(trained) - len(set(trained))
        assert num_repeated <= 0.01 * BUDGET
        return f"{len(trained) / BUDGET:.2%} of the budget, with {num_repeated} repeated samples"

    def _check_mixture(self, status: Status, steps: list[Step]) -> str:
        for weights in STAGES.values():
            stage = [x for x in steps if weights_at(x.progress) == weights]
            assert shares_in(stage) == pytest.approx(weights, abs=0.01)
        assert {x.name for x in status.data.sources if 0 < x.epochs < 1} == set(SOURCES)
        return ", ".join(f"{name} {share:.1%}" for name, share in shares_in(steps).items())

    def _check_model(self, status: Status, of_evaluator: Path) -> str:
        self._fleet.diloco("export", self._address, "--out=export")
        exported = load_file(self._fleet.folder / "export/model.safetensors")
        saved = sorted(self._fleet.shared.glob("*.safetensors"))
        assert [x.stem for x in saved] == [f"{x}-0" for x in sorted(self._sites)]
        for file in (*saved, of_evaluator / "model.safetensors"):
            torch.testing.assert_close(load_file(file), exported, rtol=0, atol=0)
        (model := build_model()).load_state_dict(exported)
        loss, (step, evaluated) = held_out_loss(model), evaluations(status)[-1]
        assert evaluated == pytest.approx(loss, rel=1e-6)
        return f"loss {evaluated:.7f} at global step {step}, and {loss:.7f} of the export"

    # -- observing ---------------------------------------------------------------------------

    @property
    def _address(self) -> str:
        return ",".join(self._fleet.addresses)

    def _settings(self) -> RunSettings:
        return wait_for_settings(self._address, security=self._fleet.security())

    def _steps(self, site: str = "*") -> list[Step]:
        texts = (x.read_text() for x in self._fleet.shared.glob(f"{site}-0.steps"))
        return [Step(*json.loads(line)) for text in texts for line in text.split("\n")[:-1]]

    def _train_on(self) -> Status:
        """Waits until all sites contribute, the standby is in sync, and the curve has grown."""

        def is_whole(status: Status) -> bool:
            merged = {x.learner_id for x in status.learners if x.state == "live" and x.accepted}
            has_standby = any(x.connected and x.in_sync for x in status.replication.replicas)
            return has_standby and merged == {f"{x}-0" for x in self._sites}

        count = len(evaluations(self._wait_for(is_whole, f"a standby and {self._sites}")))
        status = self._wait_for(lambda x: len(evaluations(x)) >= count + 2, "two evaluations")
        self._check_curve_is_kept(status)
        return status

    def _check_curve_is_kept(self, status: Status) -> None:
        curve = evaluations(status)
        assert curve[: len(self._curve)] == self._curve
        # The status shows the newest point before the stores have it.
        self._curve = curve[:-1]

    def _status(self) -> Status:
        return self._wait_for(lambda _: True, "a leader")

    def _wait_for(self, holds: Callable[[Status], bool], what: str) -> Status:
        def look() -> Status | None:
            try:
                seen = client.look(lists_curves=True)
            except DilocoError as error:
                if error.reason is not Reason.UNAVAILABLE:
                    raise
                return None
            if (leader := find_leader(seen)) is None or not holds(leader.status):
                return None
            self._leader = SYNCHRONIZERS[seen.index(leader)]
            return leader.status

        with closing(StatusClient(self._address, self._fleet.security())) as client:
            return self._fleet.wait_until(look, what)
