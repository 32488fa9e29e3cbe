"""``diloco replay``: reproduces a run from its tape."""

import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from decoupled_diloco.config.flags import INTEGER
from decoupled_diloco.errors import conflict
from decoupled_diloco.v1.tape_pb2 import TapeRound
from diloco_fleet.commands.tape import open_tape, tape_argument, warn_of_open_end
from diloco_fleet.replay.decisions import replay_decisions
from diloco_fleet.replay.script import Follow, Script, script_of

if TYPE_CHECKING:
    from diloco_fleet.replay.run import Replayed
    from diloco_fleet.replay.trainer import ShippedTrainer

_EVALUATED_TOKENS: Final = 1 << 15
_MOST_AHEAD: Final = 8


@click.command()
@tape_argument
@click.option("--processes", is_flag=True, help="run each learner in its own process")
@click.option("--decisions", is_flag=True, help="compare only the leader's decisions")
@click.option("--until", type=click.IntRange(min=1), help="stop after this global step")
@click.option("--data", multiple=True, help="run directory, corpus or text [default: the run's]")
@click.option("--device", default="cpu", help="device to train on")
@click.option("--preset", help="size of the model, for a synthetic tape")
@click.option("--batch-size", type=INTEGER, help="sequences per inner step, for a synthetic tape")
@click.option("--sequence-length", type=INTEGER, help="tokens per sequence, for a synthetic tape")
@click.option("--learning-rate", type=float, help="peak inner learning rate, for a synthetic tape")
@click.option("--seed", type=INTEGER, help="seed of model and data, for a synthetic tape")
def command(
    *,
    paths: tuple[Path, ...],
    processes: bool,
    decisions: bool,
    until: int | None,
    data: tuple[str, ...],
    device: str,
    **flags: object,
) -> None:
    """Reproduce a run bit for bit from its tape.

    TAPE is a run directory, the id of a run in runs/, or the stores or tape files of all
    synchronizers. Every round is compared with the tape, and the first difference is reported. A
    synthetic tape has no results to compare; replaying it trains the shipped model.
    """
    # Imported late here and below, so that --help does not import torch.
    from diloco_fleet.replay.preparing import setup_for
    from diloco_fleet.replay.processes import ProcessHost
    from diloco_fleet.replay.run import replay
    from diloco_fleet.replay.trainer import ShippedTrainer

    tape = open_tape(paths)
    chosen = {name: value for name, value in flags.items() if value is not None}
    if decisions:
        if processes or until or data or chosen:
            raise conflict("--decisions trains nothing; give it alone")
        same = replay_decisions(tape)
        click.echo(
            f"the same decisions: {same.num_effects} effects of {same.num_events} events, "
            f"{same.num_rounds} rounds, {same.num_terms} terms, {same.virtual_s:.1f} s of "
            "virtual time"
        )
        return
    script = script_of(tape, until)
    _check(script, until, device)
    every = min(max(script.global_step // 10, 10), 100)

    def progress(round_: TapeRound) -> None:
        if round_.global_step % every == 0:
            click.echo(f"round {round_.global_step} of {script.global_step}", err=True)

    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="diloco-replay-")))
        setup = setup_for(tape, script, chosen, data, scratch)
        click.echo(f"{script.num_steps:,} inner steps to train; --until stops sooner", err=True)
        trainer = ShippedTrainer(setup, device)
        host = None
        if processes:
            needed = len({x.process_id for x in script.actions if isinstance(x, Follow)})
            host = ProcessHost(setup.run, setup.corpus.folder, device, min(needed, _MOST_AHEAD))
            stack.callback(host.close)
        _print_result(replay(tape, trainer, until=until, on_round=progress, host=host), trainer)


def _check(script: Script, until: int | None, device: str) -> None:
    from diloco_fleet.replay.preparing import differences
    from learner_client.train.device import resolve_device

    if until != script.global_step:
        warn_of_open_end(script)
        if until:
            click.echo(f"warning: --until {until} is beyond the end of the tape", err=True)
    for other in differences(script, resolve_device(device).type):
        click.echo(f"warning: recorded with {other!r}; the bits may differ here", err=True)


def _print_result(result: Replayed, trainer: ShippedTrainer) -> None:
    click.echo(
        f"replayed {result.num_rounds} rounds to global step {result.global_step}: "
        f"{result.num_steps} inner steps, {result.num_tokens} tokens"
    )
    click.echo(f"hash      {result.hash}")
    if result.recorded_hash is None:
        held_out = trainer.evaluate(result, _EVALUATED_TOKENS)
        click.echo(f"evaluation loss {held_out.loss:.4f} on {held_out.num_tokens} held-out tokens")
    else:
        assert result.hash == result.recorded_hash, "every round was compared"
        click.echo(f"recorded  {result.recorded_hash}\nbit-identical")
