"""``diloco tape``: shows, verifies and summarizes the tape of a run."""

import dataclasses
import json
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.v1.tape_pb2 import TapeRecord
from diloco_fleet.replay.lines import line_of, printable
from diloco_fleet.replay.script import Script, script_of
from diloco_fleet.replay.stats import stats_of
from diloco_fleet.run_files import folder_of
from synchronizer_server.tape.reader import Tape

_KINDS: Final = ("term", "seed", "round", "note", "trace", "input")
_LABELS: Final = {"measured_h": "measured H", "recoveries": "learners began with"}

tape_argument = click.argument(
    "paths", metavar="TAPE...", nargs=-1, required=True, type=click.Path(path_type=Path)
)


def open_tape(paths: tuple[Path, ...]) -> Tape:
    """The tape in these files and folders, or of the run with this id; raises as `Tape`."""
    return Tape(*map(folder_of, paths))


def warn_of_open_end(script: Script) -> None:
    """Warns if the tape lacks the end of its run, which checksums cannot detect."""
    if not (script.is_closed or script.synthetic):
        click.echo(
            f"warning: the tape ends at global step {script.global_step} without the end of the "
            "run; the run is still active or was killed, a file is truncated, or the tape of a "
            "later leader is missing",
            err=True,
        )


@click.group()
def command() -> None:
    """Show, verify or summarize the tape (event log) of a run.

    TAPE is a run directory, the id of a run in runs/, or the stores or tape files of all
    synchronizers. The fleet may be running.
    """


@command.command()
@tape_argument
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=click.Choice(_KINDS),
    help="only these records [default: all but input]",
)
@click.option("--learner", help="only records that name this learner")
@click.option("--since", type=click.IntRange(min=0), default=0, help="first global step")
@click.option("--until", type=click.IntRange(min=0), help="last global step")
@click.option("--json", "as_json", is_flag=True, help="print all fields, one JSON object per line")
def show(
    *,
    paths: tuple[Path, ...],
    kinds: tuple[str, ...],
    learner: str | None,
    since: int,
    until: int | None,
    as_json: bool,
) -> None:
    """Print the records, each with its term and the seconds since the term began."""
    term = 0
    began = 0.0
    step = 0
    is_empty = True
    for record in open_tape(paths):
        kind = record.WhichOneof("kind")
        if kind == "term":
            term = record.term.term
            began = record.at
            step = max((x.global_step for x in record.term.versions), default=0)
        step = record.round.global_step or step
        if kind is None or kind not in (kinds or _KINDS[:-1]):
            continue
        if step < since or (until is not None and step > until) or not _names(record, learner):
            continue
        is_empty = False
        if as_json:
            head = {"kind": kind, "term": term, "seconds": record.at - began}
            click.echo(json.dumps({**head, "record": to_plain(getattr(record, kind))}))
        else:
            click.echo(f"{term:>3} {record.at - began:10.3f}  {line_of(record)}")
    if is_empty:
        click.echo(
            f"no record matches; the tape ends at global step {step}, and `diloco tape stats` "
            "names its learners",
            err=True,
        )


def _names(record: TapeRecord, learner: str | None) -> bool:
    asked = [*(x.learner_id for x in record.round.contributions), *record.round.dropped]
    return not learner or learner in {record.note.learner_id, record.trace.learner_id, *asked}


@command.command()
@tape_argument
def verify(paths: tuple[Path, ...]) -> None:
    """Verify all checksums, and that the tape has everything a replay needs."""
    tape = open_tape(paths)
    click.echo(f"intact: {sum(1 for _ in tape)} records in {len(tape.files)} files")
    for path, offset in tape.torn.items():
        click.echo(f"{path} ends in an unfinished write at byte {offset}, which is left out")
    script = script_of(tape)
    click.echo(f"complete: from the seed to global step {script.global_step}")
    warn_of_open_end(script)


@command.command()
@tape_argument
@click.option("--json", "as_json", is_flag=True, help="print one JSON object")
def stats(paths: tuple[Path, ...], *, as_json: bool) -> None:
    """Print rounds, participation, measured H, drops, recoveries and platforms."""
    found = stats_of(open_tape(paths))
    values = {x.name: getattr(found, x.name) for x in dataclasses.fields(found)}
    if as_json:
        click.echo(json.dumps(values))
        return
    for name, value in values.items():
        label = _LABELS.get(name, name.removeprefix("num_").replace("_", " "))
        click.echo(printable(f"{label:<24}{_text(value)}"))


def _text(value: object) -> str:
    if isinstance(value, dict):
        value = [f"{key}: {count}" for key, count in sorted(value.items())]
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "-"
    if isinstance(value, float):
        return f"{value:.2f}"
    return "-" if value is None else str(value)
