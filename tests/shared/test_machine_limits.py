"""Cores, memory and disk space as a process in a cgroup finds them."""

import shutil
from types import SimpleNamespace

import pytest

from decoupled_diloco import machine

V1 = {"memory.limit_in_bytes": 900, "memory.usage_in_bytes": 500}
V2 = {"memory.max": 800, "memory.current": 500, "own/memory.max": "max"}
STAT = "inactive_file 10\ntotal_inactive_file 20\nanon 30\nshmem 1\ntotal_rss 40\ntotal_shmem 2"
IN_V1, IN_V2, IN_NONE = ("4:memory:/x", "memory"), ("0::/pod/own", "pod"), ("0::/", "")


def write_tree(root, place, files, swap_kb=0):
    line, folder = place
    group = files | {"memory.stat": STAT}
    tree = {f"sys/fs/cgroup/{folder}/{name}": text for name, text in group.items()}
    meminfo = f"MemTotal: 8 kB\nMemFree: 1 kB\nMemAvailable: 4 kB\nSwapTotal: {swap_kb} kB"
    tree |= {"proc/meminfo": meminfo, "proc/self/cgroup": line}
    tree |= {"proc/self/status": "Name:\tpython\nGroups:\nVmRSS:\t 3 kB"}
    tree |= {"proc/sys/kernel/random/boot_id": "boot"}
    for name, text in tree.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("place", "files", "free"), [(IN_V2, V2, 310), (IN_V1, V1, 420), (IN_NONE, {}, 4096)]
)
def test_free_memory_is_the_least_of_machine_and_cgroups(tmp_path, place, files, free):
    write_tree(tmp_path, place, files)
    assert machine.free_memory(tmp_path) == free


@pytest.mark.parametrize(
    ("place", "files", "cores"),
    [
        (IN_V2, {"cpu.max": "150000 100000", "own/cpu.max": "max 100000"}, 1.5),
        (IN_V2, {"cpu.max": "900000 100000"}, 4),
        (("3:cpu,cpuacct:/x", "cpu"), {"cpu.cfs_quota_us": 50, "cpu.cfs_period_us": 100}, 0.5),
        (("3:cpu,cpuacct:/x", "cpu"), {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 100}, 4),
        (IN_NONE, {}, 4),
    ],
)
def test_cores_are_the_least_of_affinity_and_quotas(tmp_path, monkeypatch, place, files, cores):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(4), raising=False)
    write_tree(tmp_path, place, files)
    assert machine.cores(tmp_path) == cores


@pytest.mark.parametrize(
    ("place", "files", "swap_kb", "limit"),
    [
        (IN_NONE, {}, 0, 8192),
        (IN_NONE, {}, 2, 10240),
        (IN_V2, V2, 0, 800),
        (IN_V2, V2 | {"memory.swap.max": "max"}, 2, 2848),
        (IN_V2, V2 | {"memory.swap.max": 0}, 2, 800),
        (IN_V1, V1, 0, 900),
        (IN_V1, V1 | {"memory.memsw.limit_in_bytes": 1000}, 2, 1000),
        (IN_V1, {"memory.limit_in_bytes": 2**63 - 4096}, 0, 8192),
    ],
)
def test_the_limit_includes_the_swap_that_the_cgroups_allow(tmp_path, place, files, swap_kb, limit):
    write_tree(tmp_path, place, files, swap_kb)
    assert machine.memory_limit(tmp_path) == limit


@pytest.mark.parametrize(
    ("place", "files", "groups"),
    [
        (IN_NONE, {}, []),
        (IN_V1, {"memory.limit_in_bytes": 2**63 - 4096}, []),
        (IN_V2, {"memory.max": "max"}, []),
        (IN_V1, V1, [("memory", 900, 42)]),
        (IN_V2, V2, [("pod", 800, 31)]),
        (
            ("0::/job/step/task", "job"),
            {"memory.max": 800, "step/memory.max": 700, "step/memory.stat": "anon 5"},
            [("job/step", 700, 5), ("job", 800, 31)],
        ),
    ],
)
def test_each_limiting_cgroup_is_listed_with_what_it_holds(tmp_path, place, files, groups):
    write_tree(tmp_path, place, files)
    mount = tmp_path / "sys/fs/cgroup"
    expected = [(f"boot/{(mount / x).stat().st_ino}", limit, held) for x, limit, held in groups]
    assert machine.memory_groups(tmp_path) == expected


@pytest.mark.parametrize("read", [machine.free_memory, machine.memory_limit])
def test_memory_is_unknown_without_proc(tmp_path, read):
    assert read(tmp_path) is None


@pytest.mark.parametrize(("total", "free", "found"), [(9, 5, 5), (9, 0, 0), (0, 0, None)])
def test_a_full_volume_differs_from_one_that_reports_nothing(
    tmp_path, monkeypatch, total, free, found
):
    usage = {tmp_path: SimpleNamespace(total=total, free=free)}
    monkeypatch.setattr(shutil, "disk_usage", usage.__getitem__)
    assert machine.free_disk(tmp_path / "not" / "yet") == found
