"""The CPU time that leased data adds to a round, with one data set and with up to 1,000 sources."""

import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.harness.released import extract
from benchmarks.speed.measuring import bars
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import DIGEST_BYTES, Incarnation, Version
from diloco_fleet.report.text import markdown_table
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.values import Lease
from learner_client.data.mixture import Mixture
from learner_client.sync.lease_messages import add_places
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.records import AccountRecord, RoundRecord
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.rpc.convert import places_from
from synchronizer_server.stats.totals import make_record
from synchronizer_server.store.envelope import Envelope, encode_record
from synchronizer_server.store.record_json import record_from_json, record_to_json

BATCH: Final = 512
LENGTH: Final = 2 * 10**9
NUM_SOURCES: Final = (0, 10, 1000)
WARM_UP_SYNCS: Final = 10
BASELINE: Final = "59420918"
"""A commit that encodes every lease of one data set in each round, as release 0.6.0 does."""
SETTINGS: Final = RunSettings.from_recipe(data_mode="leases")
FIRST: Final = Incarnation(1, 1)


@dataclass
class RoundCost:
    """The CPU seconds of one round with its reports and grants, and the size of its record."""

    leader_s: float = 0.0
    standby_s: float = 0.0
    num_bytes: int = 0


class LeasingFleet:
    """The leases of a leader, a standby and some learners, without tensors, disks or a network.

    Source i has 1 / i of the first one's length and weight. Without any, the data has no name.
    """

    def __init__(self, num_sources: int, num_learners: int) -> None:
        lengths = {f"corpus/part-{i}": LENGTH // i for i in range(1, num_sources + 1)}
        self._mixture = Mixture(lengths) if lengths else None
        self._leases = DataLeases(length=LENGTH, lease_length=SETTINGS.data_lease_length)
        self._learners = {f"site-{i}": _make_data() for i in range(num_learners)}
        self._coverage = {name: Coverage() for name in self._learners}
        self._step = 0
        self._num_requests = 0
        self._cost = RoundCost()
        self._at_standby = make_record(
            SynchronizerCore(SETTINGS, term=1).state,
            global_step=0,
            versions=(Version(term=1, global_step=0, digest=bytes(DIGEST_BYTES)),),
            fingerprint="",
        )

    def run_round(self) -> RoundCost:
        """Lets each learner take a step, and commits the pushes of ``overlap`` steps ago."""
        self._step += 1
        cost = self._cost = RoundCost()
        for name, data in self._learners.items():
            self._train(name, data)
            pushed = max(self._step - SETTINGS.overlap, 0)
            self._coverage[name].on_merged(self._step % SETTINGS.num_fragments, 0, pushed)
        with self._at_leader():
            record = self._commit()
            cost.num_bytes = len(_seal(record))
            text = record_to_json(record)
        began = time.process_time()
        self._at_standby = record_from_json(text)
        _seal(self._at_standby)
        cost.standby_s = time.process_time() - began
        return cost

    @contextlib.contextmanager
    def _at_leader(self) -> Iterator[None]:
        began = time.process_time()
        yield
        self._cost.leader_s += time.process_time() - began

    def _train(self, name: str, data: LeasedData) -> None:
        while data.take(BATCH, length=LENGTH, mixture=self._mixture) is None:
            self._grant(name, data)
        report = pb.InnerStep()
        add_places(report, data.trained().places)
        with self._at_leader():
            self._leases.reported(
                name,
                FIRST,
                self._step,
                Places((report.data_lease_id, report.data_position), places_from(report)),
            )
        self._grant(name, data)

    def _grant(self, name: str, data: LeasedData) -> None:
        while wishes := data.list_wishes():
            self._num_requests += 1
            data.on_requested()
            for source, size, *_ in wishes:
                with self._at_leader():
                    self._leases.declare(source)
                    got = self._leases.grant(
                        name, FIRST, str(self._num_requests), source.name, size
                    )
                assert got is not None, "a learner stays below the leader's limits"
                at = got.where
                lease = Lease(lease_id=got.lease_id, epoch=at.epoch, start=at.start, stop=at.stop)
                data.on_granted({source: [lease]})

    def _commit(self) -> RoundRecord:
        leases = self._leases
        leases.settle(self._coverage.__getitem__, SETTINGS.num_fragments)
        return replace(
            self._at_standby,
            data=leases.record,
            accounts={
                name: AccountRecord(marks=leases.mark_records(name, coverage))
                for name, coverage in self._coverage.items()
            },
        )


def _seal(record: RoundRecord) -> bytes:
    return encode_record(Envelope(record=record, durability="disk", forced=True))


def _make_data() -> LeasedData:
    data = LeasedData(is_over=lambda: False, failure=lambda: None, on_wait=lambda _: None)
    data.begin(SETTINGS, sources=())
    return data


def _measure_baseline(learners: int, syncs: int) -> dict[str, float]:
    """Returns the row of one data set from this benchmark at `BASELINE`."""
    script = "from benchmarks.speed import sources; sources.NUM_SOURCES = [0]; sources.main()"
    command = [sys.executable, "-c", script, f"--learners={learners}", f"--syncs={syncs}"]
    with tempfile.TemporaryDirectory() as folder:
        extract(Path(folder), BASELINE, also=["benchmarks"])
        subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
        results = Path(folder, "benchmarks/speed/results/sources.json").read_text()
    return dict(json.loads(results)["one data set"])


@click.command(help=__doc__)
@click.option("--learners", type=click.IntRange(1), default=4, help="Number of learners.")
@click.option("--syncs", type=click.IntRange(1), default=40, help="Syncs of each measurement.")
def main(learners: int, syncs: int) -> None:
    """Measures and publishes."""
    num_early = WARM_UP_SYNCS * SETTINGS.num_fragments
    baseline = f"one data set at {BASELINE}"
    means = {baseline: _measure_baseline(learners, syncs)}
    for num_sources in NUM_SOURCES:
        fleet = LeasingFleet(num_sources, learners)
        costs = [fleet.run_round() for _ in range(num_early + syncs * SETTINGS.num_fragments)]
        early = costs[:num_early]
        later = costs[num_early:]
        means[f"{num_sources:,} sources" if num_sources else "one data set"] = {
            "leader, ms": statistics.fmean(1e3 * x.leader_s for x in later),
            "standby, ms": statistics.fmean(1e3 * x.standby_s for x in later),
            "record, kB": statistics.fmean(x.num_bytes / 1e3 for x in later),
            "both at first, ms": statistics.fmean(1e3 * (x.leader_s + x.standby_s) for x in early),
        }
    rows = [[name, *(f"{x:.1f}" for x in own.values())] for name, own in means.items()]
    markdown = (
        f"CPU time per round with {learners} learners and batches of {BATCH}: the mean of {syncs} "
        f"syncs, and in the last column that of the {WARM_UP_SYNCS} before them.\n\n"
    ) + markdown_table(["", *means["one data set"]], rows)
    both = {name: own["leader, ms"] + own["standby, ms"] for name, own in means.items()}
    figure = bars("CPU ms per round, leader and standby", {k: [x] for k, x in both.items()})
    publish("sources", means, markdown, figure, kind="bench")


if __name__ == "__main__":
    main()
