"""Replays the tape of a fleet that a test has run anyhow."""

from click.testing import CliRunner

from diloco_fleet.cli import diloco
from synchronizer_server.tape.reader import Tape
from tests.support.fleet.harness import Fleet


def said(fleet: Fleet, *arguments: str) -> str:
    """The output of a command for the run directory. The command must succeed."""
    done = CliRunner().invoke(diloco, [*arguments, str(fleet.files.root)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def assert_complete(fleet: Fleet) -> None:
    """Kills the fleet; every round that it published is on the tape, with all that it needs."""
    fleet.kill_everything()
    taped = {(x.round.global_step, x.round.digest.hex()) for x in Tape(fleet.files.root)}
    assert {(x["global_step"], x["digest"]) for x in fleet.rounds()} <= taped
    assert "complete: from the seed" in said(fleet, "tape", "verify")


def assert_replays(fleet: Fleet, until: int = 150) -> None:
    """Kills the fleet; a replay gives its rounds again, up to a bound: a slow machine has many."""
    assert_complete(fleet)
    assert "bit-identical" in said(fleet, "replay", "--until", str(until))
