"""The faults that change files do what they say, and no more."""

import os
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from decoupled_diloco.errors import UsageError
from diloco_fleet.chaos.process import disks
from diloco_fleet.chaos.scenario import Fault, FaultKind
from synchronizer_server.store.snapshots import complete_snapshots


@pytest.mark.parametrize(
    "name", ["run.json", "shard-0-of-2.checkpoint", "group-000/log/shard-0-of-1.checkpoint"]
)
def test_damage_flips_one_bit_and_spares_a_snapshot_that_links_to_the_file(tmp_path, name):
    (file := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(bytes(9))
    os.link(file, link := tmp_path / "link")
    disks.damage(tmp_path)
    assert sorted(file.read_bytes()) == [0] * 8 + [1]
    assert link.read_bytes() == bytes(9)


def test_only_a_process_with_a_store_can_be_damaged():
    with pytest.raises(UsageError, match="no store"):
        Fault(fault=FaultKind.DAMAGE, who="learner-0", at_s=(1.0,))


def test_a_listing_of_the_snapshots_waits_until_the_hang_ends(tmp_path):
    disks.hang(tmp_path)
    with ThreadPoolExecutor(1) as pool:
        listing = pool.submit(complete_snapshots, tmp_path)
        is_waiting = not wait([listing], 0.2).done
        disks.end_hang(tmp_path)
    assert is_waiting
    assert listing.result() == []
    assert not list(tmp_path.iterdir())
