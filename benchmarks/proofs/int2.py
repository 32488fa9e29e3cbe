"""Loss and bytes of int2 against bf16, on the fleet, model and text of `make quality`."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest import mock

import click
import torch

from benchmarks.harness.output import SEEDS, spread
from benchmarks.paper.training import Trial, train
from benchmarks.quality.corpora import write_corpora
from decoupled_diloco.codecs import Codec, Payload
from diloco_fleet.report.text import markdown_table
from learner_client.train.corpus import Corpus

TRIAL: Final = Trial(
    model="micro", steps=1200, batch=1024, learning_rate=0.0141, is_fused=True
).with_run(num_learners=4)
OUTER_RATES: Final = {"nesterov": 0.4, "isoloco": 0.7}
DECAYS: Final = (0, 0.5, 1)


def measure(trial: Trial, corpus: Corpus) -> tuple[float, float]:
    """Trains, and returns the held-out loss and twice the mean bytes per element of a payload.

    A replay skips entropy coding, so it is turned on here. Pushes and updates both count.
    """
    pack, num_bytes, num_elements = Codec.pack, 0, 0

    def counted(codec: Codec, plain: memoryview, size: int, **_: bool) -> Payload:
        nonlocal num_bytes, num_elements
        payload = pack(codec, plain, size)
        if codec.name == trial.run.codec_up:
            num_bytes, num_elements = num_bytes + len(payload), num_elements + size
        return payload

    with mock.patch.object(Codec, "pack", counted):
        loss = train(trial, corpus).loss
    return loss, 2 * num_bytes / num_elements


def rows(base: Trial, corpus: Corpus) -> Iterator[list[str]]:
    """Yields a row for bf16, and one for int2 at each decay. A decay of 0 turns feedback off."""
    trials, int2 = {"bf16": base}, base.with_run(codec_up="int2", codec_down="int2")
    for decay in DECAYS:
        fed_back = int2.with_run(error_feedback=True, error_feedback_decay=decay)
        trials |= {f"int2, feedback {decay:g}": fed_back} if decay else {"int2": int2}
    baseline: Sequence[float] = ()
    for name, trial in trials.items():
        losses, sizes = zip(*(measure(replace(trial, seed=x), corpus) for x in SEEDS), strict=True)
        baseline = baseline or losses
        gaps = (100 * (x / y - 1) for x, y in zip(losses, baseline, strict=True))
        row = [name, ", ".join(f"{x:.4f}" for x in losses), spread(gaps, 2), spread(sizes, 3)]
        click.echo(" ".join(row), err=True)
        yield row


@click.command(help=__doc__)
@click.option(
    "--outer-optimizer",
    "optimizers",
    type=click.Choice(list(OUTER_RATES)),
    multiple=True,
    default=["nesterov"],
    show_default=True,
)
def main(optimizers: Sequence[str]) -> None:
    torch.set_num_threads(1)
    print(
        f"Model {TRIAL.model}, M = {TRIAL.run.num_learners}, H = {TRIAL.run.sync_interval}, "
        f"{TRIAL.steps} steps. Mean and standard deviation over seeds {SEEDS}."
    )
    names = ["codec, both ways", "held-out loss", "% above bf16", "bytes per parameter"]
    with tempfile.TemporaryDirectory() as folder:
        corpus = write_corpora(Path(folder), ())[TRIAL.model]
        for optimizer in optimizers:
            rate = OUTER_RATES[optimizer]
            base = TRIAL.with_run(outer_optimizer=optimizer, outer_learning_rate=rate)
            print(f"\n{optimizer} at rate {rate}\n\n{markdown_table(names, rows(base, corpus))}")


if __name__ == "__main__":
    main()
