"""A script that a release has interrupted trains the rest of its epoch, and nothing else."""

import pytest

from decoupled_diloco.values.work import Work
from tests.compatibility import record_scripts as scripts
from tests.compatibility.interrupted_scripts import RELEASES, assert_completes_the_epoch
from tests.compatibility.versions import recorded, unpack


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
