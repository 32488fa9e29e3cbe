"""``diloco generate``: samples text from a run's model."""

from __future__ import annotations

from pathlib import Path

import click

from decoupled_diloco.config.flags import INTEGER
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.report.writing import sample_text
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run


@click.command()
@click.option(
    "--run-dir", type=click.Path(path_type=Path), help="run directory [default: the newest]"
)
@click.option("--model", type=click.Path(path_type=Path), help="folder of an exported model")
@click.option("--prompt", default="The ", show_default=True, help="beginning of the text")
@click.option("--tokens", type=INTEGER, default=200, show_default=True, help="tokens to generate")
@click.option(
    "--temperature",
    type=float,
    default=0.8,
    show_default=True,
    help="0 picks the most likely token; 1 samples from the model's distribution",
)
@click.option(
    "--top-k",
    type=INTEGER,
    default=0,
    show_default=True,
    help="sample from the k most likely tokens; 0 for all",
)
@click.option("--seed", type=INTEGER, default=0, show_default=True, help="random seed")
def command(
    *,
    run_dir: Path | None,
    model: Path | None,
    prompt: str,
    tokens: int,
    temperature: float,
    top_k: int,
    seed: int,
) -> None:
    """Sample text from the model of a run."""
    if run_dir is not None and model is not None:
        raise UsageError(Reason.CONFIG_CONFLICT, "give --run-dir or --model, not both")
    if model is None:
        files = RunFiles(run_dir) if run_dir else find_run(RUNS_FOLDER, running=False)
        model = files.model
        if files.config.is_file() and stored_fleet(files.config).command:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{files.root} trained your own script's model, which only that script can run; "
                "`diloco export` writes its weights",
            )
    click.echo(
        sample_text(
            model, prompt, num_tokens=tokens, temperature=temperature, top_k=top_k, seed=seed
        )
    )
