"""Learners of the shipped trainer that are killed and come back, with a peer's or their own state.

Everything runs over gRPC in processes of its own.
"""

import signal
from pathlib import Path

import pytest

from tests.support.fleet.harness import Fleet, micro
from tests.support.fleet.replaying import assert_replays, said
from tests.support.messages import mentions

pytestmark = pytest.mark.integration

VICTIM = 1
NAME = f"learner-{VICTIM}"


def steps(fleet: Fleet, index: int, since: float) -> list[dict]:
    lines = fleet.lines(f"learner-{index}", "step")
    return [line for line in lines if line["time"] > since]


def log_of(fleet: Fleet, name: str) -> str:
    return fleet.files.log_of(name).read_text(errors="replace")


def killed(fleet: Fleet) -> float:
    """Kills the victim once it has trained; returns the time at which it was gone."""
    fleet.wait_until(lambda: len(fleet.rounds()) >= 4, "rounds to be merged")
    fleet.wait_until(lambda: len(steps(fleet, VICTIM, 0.0)) >= 5, f"{NAME} to train")
    return fleet.kill(NAME, signal.SIGKILL)


def wait_for_its_merge(fleet: Fleet) -> None:
    """Waits until the victim's new process has contributed."""
    since = fleet.wait_for_rounds(3)[-1]["global_step"]
    fleet.wait_until(
        lambda: any(NAME in x["contributors"] for x in fleet.rounds() if x["global_step"] > since),
        f"{NAME} to contribute again",
    )


def test_a_killed_learner_comes_back_with_the_inner_state_of_a_peer(tmp_path: Path) -> None:
    arguments = ("--learners", "2", "--global-steps", "0", "--pace", "0.1")
    fleet = Fleet(tmp_path, *arguments, settings=micro(interval=24))
    try:
        when = killed(fleet)
        fleet.wait_until(
            lambda: f"{NAME}: has the inner state of learner-0" in log_of(fleet, NAME),
            f"{NAME} to recover",
        )
        fleet.wait_until(lambda: len(steps(fleet, VICTIM, when)) >= 5, f"{NAME} to train again")
        assert f"{NAME} recovers from learner-0" in log_of(fleet, "synchronizer")
        # The donor trained on: no step of its waited for anything but its pace.
        donor = steps(fleet, 0, 0.0)
        assert all(line["state"] == "online" for line in donor)
        assert [x["local_step"] for x in donor] == list(range(1, len(donor) + 1))
        wait_for_its_merge(fleet)
        assert_replays(fleet)
        assert mentions(said(fleet, "tape", "show"), "inner state of learner-0")
    finally:
        fleet.close()


@pytest.mark.release
def test_a_killed_learner_goes_on_from_its_own_checkpoint(tmp_path: Path) -> None:
    arguments = ("--learners", "2", "--global-steps", "0", "--pace", "0.1")
    fleet = Fleet(
        tmp_path,
        *arguments,
        "--recover",
        "checkpoint",
        settings=micro(interval=24) + "checkpoint_every_s = 1.0\n",
    )
    path = fleet.files.root / "checkpoints" / f"{NAME}.safetensors"
    try:
        fleet.wait_until(path.exists, "a checkpoint")
        when = killed(fleet)
        fleet.wait_until(lambda: len(steps(fleet, VICTIM, when)) >= 5, f"{NAME} to train again")
        log = log_of(fleet, NAME)
        assert "resuming from its checkpoint" in log
        assert log.count("there is no checkpoint") == 1
        wait_for_its_merge(fleet)
        assert_replays(fleet)
        assert "checkpoint: 1" in said(fleet, "tape", "stats")
    finally:
        fleet.close()
