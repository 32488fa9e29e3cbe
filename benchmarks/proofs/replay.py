"""A disturbed live run, replayed twice from its tape, bit for bit: the long form.

Four learner processes, one of them at 0.4 of the speed; two are killed (-9), and so is the
synchronizer. The tape is replayed in one process and with real processes; both hashes must be that
of the parameters in the store. Then single bytes of the tape are changed, and one weight under a
checksum that fits. A second fleet, with the smallest shipped model of at least 10M parameters,
measures what recording costs. Exit code 1 if anything is not as promised.

    make proof-replay
"""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import click

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeRound
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.scenario import FleetShape, Hypothesis, Scenario
from diloco_fleet.replay.run import hash_of
from diloco_fleet.replay.stats import stats_of
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.tape.frames import PREAMBLE, Framer
from synchronizer_server.tape.reader import Tape

ROOT = Path(__file__).parents[2]
RUN_ID = "run"
PATIENCE_S = 600.0
MOST_COST = 0.01
COST_PRESET = "medium"
COST_ROUNDS = 72
NUM_CHANGES = 500
FORGED_ROUND = 17
_MEASURES = """\
import sys
from pathlib import Path

if "synchronizer_server.cli" in sys.orig_argv:
    from benchmarks.harness.tape_cost import install

    install(Path(__file__).with_name("cost.json"))
"""


def rounds_of(fleet: ProcessInjector) -> list[TapeRound]:
    try:
        return [x.round for x in Tape(fleet.files.store / "tape") if x.HasField("round")]
    except DilocoError as error:
        if error.reason is not Reason.TAPE_NOT_FOUND:
            raise
        return []


def go_on(fleet: ProcessInjector, num_processes: int, num_rounds: int) -> int:
    """Waits until so many processes have contributed, then for so many rounds; returns all."""

    def wait(condition: Callable[[list[TapeRound]], bool]) -> int:
        wait_for(
            lambda: condition(rounds_of(fleet)),
            "further rounds",
            timeout_s=PATIENCE_S,
            poll_s=0.5,
            ended=lambda: fleet.ended,
        )
        return len(rounds_of(fleet))

    begun = wait(lambda xs: len({c.process for x in xs for c in x.contributions}) >= num_processes)
    return wait(lambda xs: len(xs) >= begun + num_rounds)


def start(folder: Path, learners: int, preset: str, **fleet: object) -> ProcessInjector:
    """Returns a fleet whose synchronizer times its tape. Entering it starts it."""
    settings: dict[str, dict[str, object]] = {
        "run": {"recipe": "classic", "data_mode": "shards"},
        "trainer": {"preset": preset, "sequence_length": 32, "batch_size": 2},
        "fleet": {"evaluate_every": 100_000, "device": "cpu", **fleet},
    }
    (folder / "sitecustomize.py").write_text(_MEASURES)
    path = os.pathsep.join(filter(None, [str(folder), str(ROOT), os.environ.get("PYTHONPATH")]))
    shape = FleetShape(learners=learners, standby=False, settings=settings)
    steady = Hypothesis(rounds_lost=0)
    scenario = Scenario(name=RUN_ID, about="", duration_s=1, faults=(), steady=steady, fleet=shape)
    environ = {name: x for name, x in os.environ.items() if not name.startswith("DILOCO_")}
    return ProcessInjector(scenario, folder / RUN_ID, environ | {"PYTHONPATH": path}, print)


def live(folder: Path, num_rounds: int, pace: float) -> str:
    """Runs the disturbed fleet; returns the hash of the parameters in its store."""
    with start(folder, 4, "tiny", pace=pace, slow_learner=["3:0.4"]) as fleet:
        for victim, num_processes in (("learner-1", 4), ("synchronizer", 5), ("learner-2", 5)):
            print(f"after {go_on(fleet, num_processes, num_rounds)} rounds: kill -9 {victim}")
            pid = fleet.pids().get(victim)
            assert pid is not None, f"{victim} has ended by itself"
            os.kill(pid, signal.SIGKILL)
        go_on(fleet, 6, num_rounds)
        fleet.settle()
    with closing(DiskStore(fleet.files.store, RUN_ID)) as store:
        loaded = store.load()
    assert loaded is not None, "rounds were merged"
    return hash_of(version.digest for version in loaded[0].versions)


def diloco(folder: Path, *arguments: str) -> str:
    """Runs a command; prints and returns its output."""
    command = [sys.executable, "-m", "diloco_fleet.cli", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    said = done.stdout + (done.stderr if done.returncode else "")
    print(f"\n$ diloco {' '.join(arguments)}\n{said}exit code {done.returncode}")
    return said


def changed_bytes(folder: Path) -> bool:
    """Changes one byte at a time; returns whether every such tape is refused."""
    files = Tape(shutil.copytree(folder / "run/store/tape", folder / "changed")).files
    chance = random.Random(0)
    num_refused = 0
    for number in range(NUM_CHANGES):
        path = chance.choice(files)
        whole = path.read_bytes()
        content = bytearray(whole)
        content[chance.randrange(len(whole))] ^= chance.randrange(1, 256)
        path.write_bytes(content)
        if number == 0 and "TAPE_CORRUPT" not in diloco(folder, "replay", "changed"):
            return False
        try:
            list(Tape(*files))
        except DilocoError as error:
            num_refused += error.reason is Reason.TAPE_CORRUPT
        path.write_bytes(whole)
    print(f"{num_refused} of {NUM_CHANGES} tapes with one byte changed at random are refused")
    return num_refused == NUM_CHANGES


def forged_weight(folder: Path) -> bool:
    """Changes a weight and mends the checksums; returns whether its round is named."""
    frame = TapeFrame(records=Tape(folder / "run"))
    rounds = (x.round for x in frame.records if len(x.round.contributions) > 1)
    forged = next(x for x in rounds if x.global_step >= FORGED_ROUND)
    forged.contributions[0].weight *= 1.01
    (folder / "forged.tape").write_bytes(PREAMBLE + Framer().frame(frame.SerializeToString()))
    print(f"\na weight of round {forged.global_step} is raised by 1 %, under checksums that fit")
    said = diloco(folder, "replay", "forged.tape", "--data", "run/data")
    return f"round {forged.global_step} is the first that differs" in said


def cost(folder: Path) -> float:
    """Runs a fleet; prints and returns the tape's share of the synchronizer's processor time."""
    print(f"\ntwo learners train the preset {COST_PRESET}")
    folder.mkdir()
    with start(folder, 2, COST_PRESET) as fleet:
        go_on(fleet, 2, COST_ROUNDS)
        fleet.settle()
    found = json.loads((folder / "cost.json").read_text())
    stats = stats_of(Tape(folder / "run"))
    tape_s = sum(found["tape_s"].values())
    all_s = found["all_s"]
    print(
        f"\nrecording: {tape_s * 1e3:.1f} ms of the synchronizer's {all_s:.2f} s of processor time "
        f"= {tape_s / all_s:.2%}; {stats.num_bytes / stats.num_rounds:.0f} bytes per round"
    )
    for name, number in found["calls"].items():
        print(f"  {name:<9} {number:>6} calls of {found['tape_s'][name] / number * 1e6:.1f} us")
    return float(tape_s / all_s)


@click.command(help=__doc__)
@click.option("--rounds", default=30, show_default=True, help="rounds between two faults")
@click.option("--pace", default=0.3, show_default=True, help="seconds of an inner step")
def main(rounds: int, pace: float) -> None:
    print(f"{os.cpu_count()} cores")
    with tempfile.TemporaryDirectory(prefix="diloco-replay-") as name:
        folder = Path(name)
        stored = live(folder, rounds, pace)
        print(f"hash of the parameters in the store: {stored}")
        same = f"hash      {stored}\nrecorded  {stored}\nbit-identical"
        diloco(folder, "tape", "stats", "run")
        checks = {
            "bit-identical in one process": same in diloco(folder, "replay", "run"),
            "bit-identical with processes": same in diloco(folder, "replay", "run", "--processes"),
            "a changed byte is refused": changed_bytes(folder),
            "a changed weight is named": forged_weight(folder),
            "recording costs less than 1 %": cost(folder / "cost") < MOST_COST,
        }
    print()
    for what, holds in checks.items():
        print(f"{'yes' if holds else 'NO':<4}{what}")
    sys.exit(0 if all(checks.values()) else 1)


if __name__ == "__main__":
    main()
