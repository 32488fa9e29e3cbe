"""Folders with weights are closed to other accounts, but not to the group of a shared folder."""

import os
import stat
import struct
import sys

import pytest

from decoupled_diloco.files import make_private_folder
from decoupled_diloco.storage.locations import make_parent
from diloco_fleet.local.prepare import new_run
from synchronizer_server.store.files import make_directory


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0o002)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode) & 0o777


def make_run(path):
    with new_run(path):
        pass


@pytest.mark.parametrize("make", [make_run, make_directory, lambda x: make_parent(x / "file")])
@pytest.mark.parametrize(("parent", "expected"), [(0o755, 0o700), (0o2775, 0o770)])
def test_a_run_a_store_and_checkpoints_are_private(tmp_path, make, parent, expected):
    tmp_path.chmod(parent)
    make(tmp_path / "runs")
    assert mode_of(tmp_path / "runs") == expected


def test_missing_parents_are_private_and_existing_folders_stay_as_they_are(tmp_path):
    tmp_path.chmod(0o755)
    make_private_folder(tmp_path)
    make_private_folder(tmp_path / "a/b")
    assert [mode_of(tmp_path / x) for x in (".", "a", "a/b")] == [0o755, 0o700, 0o700]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these ACLs")
def test_a_default_acl_keeps_its_effect(tmp_path):
    owner, group, named_group, mask, others = 0x01, 0x04, 0x08, 0x10, 0x20
    entries = [(owner, 7, 0), (group, 0, 0), (named_group, 7, 1234), (mask, 7, 0), (others, 5, 0)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *x) for x in entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_default", acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    make_private_folder(tmp_path / "run")
    assert mode_of(tmp_path / "run") == 0o770  # The group's bits are the mask of the named groups.
