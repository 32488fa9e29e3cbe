"""A script that a release has interrupted trains the rest of its epoch, and nothing else."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from decoupled_diloco.values.work import Work
from tests.compatibility import record_scripts as scripts
from tests.compatibility.versions import NEWEST, in_ci, recorded, unpack

RELEASES = in_ci("0.5.0", NEWEST, first="0.5.0")


def assert_completes_the_epoch(release, script, record: str, folder: Path) -> None:
    """Continues a script whose position is only in the ``store``, or only in the ``checkpoint``."""
    seen = unpack(recorded(release) / f"scripts/{script.__name__}.tar.xz", folder)["seen"]
    if record == "store":
        shutil.rmtree(folder / "checkpoints")
    else:
        (folder / "store/group-000/positions.json").unlink()
    rest = scripts.finish(script, folder, scripts.NUM_SAMPLES - len(seen))
    assert sorted(seen + rest) == list(range(scripts.NUM_SAMPLES))


@pytest.mark.each_value
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("record", ["store", "checkpoint"])
@pytest.mark.parametrize("script", [scripts.loader, scripts.sampler])
def test_own_loop_continues(release, script, record, tmp_path, caplog):
    assert_completes_the_epoch(release, script, record, tmp_path)
    assert "DATA_NOT_RESUMED" not in caplog.text


@pytest.mark.parametrize("release", RELEASES)
def test_account_of_work_continues(release, tmp_path):
    readings = unpack(recorded(release) / "scripts/sampler.tar.xz", tmp_path)
    with scripts.serving(tmp_path / "store") as fleet:
        assert fleet.engine.core.state.account.of("a").work == Work(**readings["work"])
