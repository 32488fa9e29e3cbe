"""Streams and trainers continue from the positions and counts that a release has stored."""

import pytest

from tests.compatibility import record_scripts as scripts
from tests.compatibility.interrupted_scripts import RELEASES, assert_completes_the_epoch
from tests.extras.trainers import QUIET

pytestmark = QUIET


@pytest.mark.each_value
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("record", ["store", "checkpoint"])
@pytest.mark.parametrize("script", [scripts.stream, scripts.huggingface, scripts.lightning])
def test_script_trains_the_rest_of_its_epoch(release, script, record, tmp_path, caplog):
    assert_completes_the_epoch(release, script, record, tmp_path)
    assert "DATA_NOT_RESUMED" not in caplog.text
    assert "TRAINER_LENGTH" not in caplog.text
