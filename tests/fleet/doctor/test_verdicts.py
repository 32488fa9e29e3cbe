"""The thresholds of the doctor's warnings and failures."""

import re
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.protocol import ours
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from decoupled_diloco.v1.probe_pb2 import ProbeResponse
from diloco_fleet.commands.doctor import command
from diloco_fleet.doctor import contact, machine
from diloco_fleet.doctor.examination import check_bandwidth
from diloco_fleet.doctor.findings import Check
from tests.support.run_settings import paper_settings
from tests.support.tls_files import Authority


@pytest.mark.parametrize(
    ("way", "changes", "shortest_s", "status"),
    [
        (Check.UPLOAD, {}, 2.0, "warn"),
        (Check.UPLOAD, {"sync_interval": 48}, 1.0, "ok"),
        (Check.UPLOAD, {"sync_interval": 480}, 1.0, "ok"),
        (Check.UPLOAD, {"codec_up": "auto"}, 0.266, "ok"),
        (Check.DOWNLOAD, {"codec_up": "auto"}, 2.0, "warn"),
        (Check.UPLOAD, {"push_timeout_s": 1.9}, 2.0, "warn"),
    ],
)
def test_bandwidth_is_compared_with_the_runs_traffic(way, changes, shortest_s, status):
    run = paper_settings(**changes)
    tensors = [TensorSpec(name=f"w{i}", shape=(10**6,), dtype="float32") for i in range(24)]
    found = check_bandwidth(way, 1e6, run, layout_in(run, tensors), 1.5)
    assert found.values["shortest_step_s"] == pytest.approx(shortest_s, rel=0.03)
    assert found.status == status


@pytest.mark.parametrize(
    ("memory_gb", "disk_gb", "status"),
    [(17.6, 41, "fail"), (17.7, 42, "warn"), (26.4, 95, "warn"), (26.5, 96, "ok")],
)
def test_free_space_is_compared_with_the_model_size(
    tmp_path, monkeypatch, memory_gb, disk_gb, status
):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=disk_gb * 10**9))
    footprint = machine.synchronizer_footprint(paper_settings())
    assert machine.check_memory(int(memory_gb * 10**9), footprint, 10**9).status == status
    assert machine.check_disk(tmp_path / "new", footprint, 10**9).status == status
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("changes", "disk", "with_snapshots"),
    [
        ({"codec_up": "int8"}, 41, 95),
        ({"codec_up": "int4"}, 29, 68),
        ({"codec_up": "fp32"}, 66, 150),
        ({"retained_updates": 8, "keep_snapshots": 1}, 52, 79),
    ],
)
def test_a_synchronizers_disk_follows_the_runs_settings(changes, disk, with_snapshots):
    found = machine.synchronizer_footprint(paper_settings(**changes))
    assert (found.disk, found.disk_with_snapshots) == (disk, with_snapshots)


def test_shards_divide_the_needs_and_leave_their_synchronizer_the_snapshots():
    shard, leader = (
        x(paper_settings(), 4) for x in (machine.shard_footprint, machine.synchronizer_footprint)
    )
    assert shard.memory == pytest.approx(17.33 / 4, abs=0.01)
    assert (shard.disk, shard.disk_with_snapshots) == (41 / 4, 41 / 4)
    assert (leader.memory, leader.disk, leader.disk_with_snapshots) == (0, 0, 2 * 12)


@pytest.mark.parametrize(
    ("release", "protocol", "status"),
    [(version(), ours().newest, "ok"), ("0.8.0", 2, "warn"), ("0.7.0", 2, "fail")],
)
def test_only_this_release_and_the_one_before_work_together(release, protocol, status):
    run = GetRunResponse(protocol_version=protocol)
    found = contact.check_versions(run, ProbeResponse(release=release))
    assert (found.status, found.values["there"]) == (status, f"diloco {release}")


def test_unwritable_folder_fails():
    assert machine.check_disk(Path(__file__), machine.CPU_LEARNER, 0).reason == "STORAGE_FAILED"


@pytest.mark.parametrize(("days", "advice"), [(-1, ["set"]), (1, []), (4.5, ["renew"])])
def test_certificates_that_end_soon_or_have_not_begun_are_named(tmp_path, days, advice):
    found = contact.check_certificates(
        Authority(tmp_path).learner(), datetime.now(UTC) + timedelta(days)
    )
    assert [x.remedy.split()[0] for x in found] == advice


def test_the_document_has_every_check_and_only_flags_that_exist():
    text = (Path(__file__).parents[3] / "docs/operations.md").read_text(encoding="utf-8")
    text = text.split("## Checking a machine")[1].split("\n## ")[0]
    assert re.findall(r"(?m)^\| `(\w+)` \|", text) == list(Check)
    assert set(re.findall(r"--[a-z][a-z-]+", text)) <= {x for p in command.params for x in p.opts}
