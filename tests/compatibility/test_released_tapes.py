"""A release's full tapes of unequal learners and of relays replay today."""

from collections import Counter

import pytest

from decoupled_diloco.errors import DilocoError
from diloco_fleet.replay.decisions import replay_decisions
from synchronizer_server.tape.reader import Tape
from tests.compatibility import stored
from tests.compatibility.versions import NEWEST, TODAY, in_ci, recorded, unpack

pytestmark = pytest.mark.parametrize("release", in_ci(NEWEST, first="0.4.0"))

RUNS = ("unequal", "relayed")


def tape_of(release, name, folder) -> Tape:
    unpack(recorded(release) / f"{name}.tar.xz", folder)
    return Tape(folder / "store/tape")


@pytest.mark.parametrize("name", RUNS)
def test_the_decisions_of_a_full_tape_are_left_to_the_release_that_reads_them(
    release, name, tmp_path
):
    with pytest.raises(DilocoError, match=r"NOT_REPLAYABLE.*with release 0\.8\.0"):
        replay_decisions(tape_of(release, name, tmp_path))


@pytest.mark.integration
@pytest.mark.usefixtures("same_kernels")
@pytest.mark.parametrize("name", RUNS)
def test_tape_replays_bit_for_bit(release, name, tmp_path):
    readings = unpack(recorded(release) / f"{name}.tar.xz", tmp_path)
    assert stored.replay_hash(TODAY, tmp_path) == readings["replay"]


def test_tape_has_leases_and_a_learner_that_misses_rounds(release, tmp_path):
    tape = tape_of(release, "unequal", tmp_path)
    pushes = Counter(push.learner_id for x in tape for push in x.round.contributions)
    assert tape.settings.data_mode == "leases"
    assert 0 < pushes["learner-2"] < 0.8 * pushes["learner-0"]


def test_tape_has_the_sums_of_two_relays_in_one_round(release, tmp_path):
    tape = tape_of(release, "relayed", tmp_path)
    assert any(len({push.sum for push in x.round.contributions} - {0}) == 2 for x in tape)
