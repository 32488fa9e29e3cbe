"""The choices of codec `auto` while a link slows down and recovers, compared with bf16."""

from __future__ import annotations

import itertools
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from benchmarks.harness.output import publish
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import bars, summary
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.v1.tape_pb2 import TapeRound
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.report.text import markdown_table
from learner_client import Learner
from synchronizer_server.tape.reader import Tape

MILLIONS: Final = 12.0
FRAGMENTS: Final = 24
STEP_S: Final = 0.2
LINKS_MBIT: Final = (1000, 60, 30, 15, 500)


@dataclass(frozen=True, slots=True, kw_only=True)
class Stretch:
    """The second half of the time at one speed of the link."""

    name: str
    chosen: str
    rounds_per_step: float
    participation: float
    measured_h: list[float]


def train(address: str) -> list[tuple[int, int]]:
    """Two syncs at each speed; the global steps applied before and after the second one."""
    model, marks = StandIn(MILLIONS, 4 * FRAGMENTS), []
    with Proxies() as proxies:
        link = proxies.link("learner", target=address)
        with Learner(model, address=link.address, learner_id="learner") as learner:
            link.delay(0.025)
            for mbit, _ in itertools.product(LINKS_MBIT, range(2)):
                link.limit(mbit * 1e6 / 8)
                for _ in range(FRAGMENTS):
                    time.sleep(STEP_S)
                    model.train_a_step()
                    learner.step(num_tokens=1)
                marks.append(learner.global_step)
    return list(zip(marks[::2], marks[1::2], strict=True))


def stretch_of(name: str, rounds: list[TapeRound]) -> Stretch:
    """The tape's figures for these rounds."""
    pushes = [item for x in rounds for item in x.contributions]
    chosen = Counter(x.codec for x in pushes) + Counter(x.codec for x in rounds)
    return Stretch(
        name=name,
        chosen=", ".join(f"{n} x {codec}" for codec, n in chosen.most_common() if codec),
        rounds_per_step=len(rounds) / FRAGMENTS,
        participation=len(pushes) / max(sum(x.num_live for x in rounds), 1),
        measured_h=[x.measured_h for x in rounds if x.HasField("measured_h")],
    )


def measure(codec: str) -> list[Stretch]:
    """One run with this codec both ways."""
    with tempfile.TemporaryDirectory() as folder:
        with ExitStack() as stack:
            flags = "--codec-up", codec, "--codec-down", codec
            spans = train(Synchronizer(stack, Path(folder), 1, *flags).address)
        rounds = [x.round for x in Tape(Path(folder)) if x.HasField("round")]
    return [
        stretch_of(f"{mbit} Mbit/s, {codec}", rounds[begin:end])
        for mbit, (begin, end) in zip(LINKS_MBIT, spans, strict=True)
    ]


def main() -> None:
    """Measures and publishes."""
    found = [x for pair in zip(measure("auto"), measure("bf16"), strict=True) for x in pair]
    head = ["", "pushes and updates", "rounds per step", "participation", "measured H"]
    rows = [
        [
            x.name,
            x.chosen,
            f"{x.rounds_per_step:.2f}",
            f"{x.participation:.2f}",
            summary(x.measured_h) if x.measured_h else "-",
        ]
        for x in found
    ]
    figure = bars("rounds per step", {x.name: [x.rounds_per_step] for x in found})
    data = {x.name: asdict(x) for x in found}
    publish("auto", data, markdown_table(head, rows), figure, kind="bench")


if __name__ == "__main__":
    main()
