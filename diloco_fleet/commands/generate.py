"""``diloco generate``: samples text from a run's model."""

from pathlib import Path
from typing import Any

import click

from decoupled_diloco import presence
from decoupled_diloco.config.flags import INTEGER
from decoupled_diloco.errors import conflict
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run, folder_of


@click.command()
@click.argument("run", required=False)
@click.option("--run-dir", help="the same as RUN")
@click.option("--model", type=click.Path(path_type=Path), help="folder of an exported model")
@click.option("--prompt", default="The ", help="beginning of the text")
@click.option("--tokens", "max_new_tokens", type=INTEGER, default=200, help="tokens to generate")
@click.option(
    "--temperature",
    type=float,
    default=0.8,
    help="0 picks the most likely token; 1 samples from the model's distribution",
)
@click.option(
    "--top-k", type=INTEGER, default=0, help="sample from the k most likely tokens; 0 for all"
)
@click.option("--seed", type=INTEGER, default=0, help="random seed")
def command(
    run: str | None,
    run_dir: str | None,
    model: Path | None,
    prompt: str,
    **sampling: Any,  # noqa: ANN401
) -> None:
    """Sample text from the model of a run.

    RUN is the name of a run in runs/ or its folder, and by default the newest.
    """
    if sum(x is not None for x in (run, run_dir, model)) > 1:
        raise conflict("give only one of RUN, --run-dir and --model")
    run = run or run_dir
    if model is None:
        files = RunFiles(folder_of(run)) if run else find_run(RUNS_FOLDER, running=False)
        model = files.model
        if presence.is_file(files.config) and stored_fleet(files.config).command:
            raise conflict(
                f"{files.root} trained your own script's model, which only that script can run; "
                "`diloco export` writes its weights"
            )
    from learner_client.train.generate import sample_text  # Torch takes seconds to import.

    click.echo(sample_text(model, prompt, **sampling))
