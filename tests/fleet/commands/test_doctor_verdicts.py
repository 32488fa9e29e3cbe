"""The thresholds of the doctor's warnings and failures."""

from __future__ import annotations

import re
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.settings import RunSettings
from diloco_fleet.commands.doctor import command
from diloco_fleet.doctor import machine
from diloco_fleet.doctor.contact import check_certificates
from diloco_fleet.doctor.findings import Check
from diloco_fleet.doctor.link import check_bandwidth
from tests.support.tls_files import Authority


@pytest.mark.parametrize(
    ("way", "changes", "shortest_s", "status"),
    [
        (Check.UPLOAD, {}, 2.0, "warn"),
        (Check.UPLOAD, {"sync_interval": 48}, 1.0, "ok"),
        (Check.UPLOAD, {"sync_interval": 480}, 1.0, "ok"),
        (Check.UPLOAD, {"codec_up": "auto"}, 0.52, "ok"),
        (Check.DOWNLOAD, {"codec_up": "auto"}, 2.0, "warn"),
        (Check.UPLOAD, {"push_timeout_s": 1.9}, 2.0, "warn"),
    ],
)
def test_bandwidth_is_compared_with_the_runs_traffic(way, changes, shortest_s, status):
    run = RunSettings(**changes)
    tensors = [TensorSpec(name=f"w{i}", shape=(10**6,), dtype="float32") for i in range(24)]
    found = check_bandwidth(way, 1e6, run, layout_in(run, tensors), 1.5)
    assert found.values["shortest_step_s"] == pytest.approx(shortest_s, rel=0.03)
    assert found.status == status


V1 = {"memory.limit_in_bytes": 900, "memory.usage_in_bytes": 500}
V2 = {"memory.max": 800, "memory.current": 500, "own/memory.max": "max"}


@pytest.mark.parametrize(
    ("line", "folder", "files", "free"),
    [("0::/pod/own", "pod", V2, 310), ("4:memory:/x", "memory", V1, 420), ("0::/", "", {}, 4096)],
)
def test_free_memory_is_the_least_of_machine_and_cgroups(tmp_path, line, folder, files, free):
    assert machine.free_memory(tmp_path) is None
    group = files | {"memory.stat": "inactive_file 10\ntotal_inactive_file 20"}
    tree = {f"sys/fs/cgroup/{folder}/{name}": text for name, text in group.items()}
    tree |= {"proc/meminfo": "MemFree: 1 kB\nMemAvailable: 4 kB", "proc/self/cgroup": line}
    for name, text in tree.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert machine.free_memory(tmp_path) == free


@pytest.mark.parametrize(("gb", "status"), [(23, "fail"), (30, "warn"), (50, "ok")])
def test_free_space_is_compared_with_the_model_size(tmp_path, monkeypatch, gb, status):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=gb * 10**9))
    assert machine.check_memory(gb * 10**9, machine.SYNCHRONIZER, 10**9).status == status
    assert machine.check_disk(tmp_path / "new", machine.SYNCHRONIZER, 10**9).status == status
    assert list(tmp_path.iterdir()) == []


def test_unwritable_folder_fails():
    assert machine.check_disk(Path(__file__), machine.CPU_LEARNER, 0).reason == "STORAGE_FAILED"


@pytest.mark.parametrize(("days", "advice"), [(-1, ["set"]), (1, []), (4.5, ["renew"])])
def test_certificates_that_end_soon_or_have_not_begun_are_named(tmp_path, days, advice):
    found = check_certificates(Authority(tmp_path).learner(), datetime.now(UTC) + timedelta(days))
    assert [x.remedy.split()[0] for x in found] == advice


def test_the_document_has_every_check_and_only_flags_that_exist():
    text = (Path(__file__).parents[3] / "docs/operations.md").read_text(encoding="utf-8")
    text = text.split("## Checking a machine")[1].split("\n## ")[0]
    assert re.findall(r"(?m)^\| `(\w+)` \|", text) == list(Check)
    assert set(re.findall(r"--[a-z][a-z-]+", text)) <= {x for p in command.params for x in p.opts}
