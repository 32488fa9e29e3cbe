"""``diloco export``: writes a run's published model as safetensors."""

import logging
import re
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from decoupled_diloco import presence
from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import invalid
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url, path_or_url
from diloco_fleet.admin.target import RUN_HELP, find_place, fleet_options, open_target
from diloco_fleet.commands.importing import importing
from diloco_fleet.run_files import RunFiles

if TYPE_CHECKING:
    from learner_client.published.contents import Names
    from learner_client.published.export import Export
    from learner_client.published.model import PublishedModel

_SIZE: Final = re.compile(r"(\d{1,18}(?:\.\d+)?) ?(?:([KMGT])(I?))?B?")


def _parse_size(text: str) -> int:
    """Reads a number of bytes, such as ``500MB`` or ``2GiB``."""
    num_bytes = 0
    if match := _SIZE.fullmatch(text.upper()):
        power = " KMGT".index(match[2] or " ")
        num_bytes = int(float(match[1]) * (1024 if match[3] else 1000) ** power)
    if num_bytes < 1:
        raise invalid(f"--max-shard-size is {text!r}; give a positive size, such as 500MB or 2GiB")
    return num_bytes


def _describe_shipped_model(source: Path) -> dict[str, bytes]:
    """Returns configuration and tokenizer if the source is part of a run of the shipped trainer."""
    from learner_client.train.corpus import INFO_FILE, read_info
    from learner_client.train.export import describe_model
    from learner_client.train.hub import read_object
    from learner_client.train.model_config import model_for
    from learner_client.train.settings import TrainSettings
    from learner_client.train.tokenizer import load_tokenizer

    # The source is the run directory, its store/, its snapshots/ or one of those snapshots.
    source = source.resolve()
    runs = map(RunFiles, (source, *source.parents[:2]))
    shipped = (x for x in runs if all(map(presence.is_file, (x.trainer, x.data / INFO_FILE))))
    if (run := next(shipped, None)) is None or (info := read_info(run.data)).images:
        return {}
    trainer = TrainSettings.from_mapping(read_object(run.trainer))
    tokenizer = load_tokenizer(info.tokenizer, run.data)
    with tempfile.TemporaryDirectory() as folder:
        describe_model(Path(folder), model_for(trainer, info, run.data), tokenizer)
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def _report(model: PublishedModel, export: Export, out: Path | Url) -> None:
    files, forms = export
    adapters = [out / x.folder if x.folder else out for x in forms if x.adapter_config]
    where = str(files[0]) if len(files) == 1 else f"{len(files) - 1} files in {out}"
    if adapters:
        where = str(out)
    click.echo(
        f"exported run {model.run_id} at global step {model.global_step} to {where}: "
        f"{model.layout.num_parameters:,} parameters, {len(model.buffers)} buffers"
    )
    for folder in adapters:
        location = repr(str(folder)) if isinstance(folder, Path) else f"<a local copy of {folder}>"
        click.echo(f"load this adapter with peft.PeftModel.from_pretrained(base_model, {location})")
    if isinstance(out, Path) and "config.json" in forms[-1].files:
        click.echo(f"load it with from_pretrained({str(out)!r})")
    if adapters and not forms[-1].adapter_config:
        click.echo(
            "or load the model's file into the PEFT model with load_state_dict(strict=False)"
        )
    for note in (note for contents in forms for note in contents.notes):
        click.echo(note, err=True)


@click.command(epilog=RUN_HELP)
@click.option(
    "--out",
    "target",
    required=True,
    metavar="PATH|URL",
    help="directory to write into, or a URL such as s3://bucket/model",
)
@click.option(
    "--names",
    type=click.Choice(["auto", "adapter", "state-dict", "parameters"]),
    default="auto",
    help="name the tensors as a PEFT adapter, state_dict() or named_parameters() does; auto is "
    "as save_pretrained for transformers, else state-dict, and for a PEFT model also adapter",
)
@click.option(
    "--dtype",
    type=click.Choice(["model", "float32"]),
    default="model",
    help="the model's own dtypes, or the full precision of the shared model",
)
@click.option("--max-shard-size", default="5GB", help="a larger model is split into several files")
@click.option(
    "--timeout",
    type=SecondsRange(min=0),
    default=10.0,
    help="how long to retry an address that fails, in seconds",
)
@fleet_options
def command(
    *,
    target: str,
    names: Names,
    dtype: str,
    max_shard_size: str,
    timeout: float,
    **flags: object,
) -> None:
    """Write the shared model of a run as safetensors.

    RUN may also be a store, a snapshot, or a folder or URL of snapshots.

    The run is not disturbed, and the model's code is not needed. Tensors have the names of the
    model's state_dict(), with persistent buffers. A PEFT model also gives an adapter. A model of
    transformers or of the shipped trainer is written for from_pretrained, with its configuration
    and tokenizer. An earlier export of the same run is replaced, and a directory with another
    model is refused.
    """
    place = find_place(flags, may_be_stopped=True)
    max_shard_bytes = _parse_size(max_shard_size)
    out = path_or_url(target)
    if isinstance(out, Url):
        objects.sizes(out)  # Reveals a bad URL or bad credentials before the model is read.
    with importing():  # Late, so that --help does not import torch.
        from learner_client.published.export import write_export
        from learner_client.published.sources import open_published

    scratch = out if isinstance(out, Path) else Path(tempfile.gettempdir())
    downloads = logging.getLogger("learner_client.sync.observer")  # It logs their progress.
    downloads.setLevel(logging.INFO)
    with ExitStack() as stack:
        downloads.addHandler(handler := logging.StreamHandler())
        stack.callback(downloads.removeHandler, handler)
        if isinstance(place, Path | Url):
            opening = open_published(place if isinstance(place, Path) else str(place))
        else:
            hub = stack.enter_context(open_target(flags, place))
            opening = open_published(hub.address, hub.security, timeout, scratch)
        model = stack.enter_context(opening)
        export = write_export(
            model,
            out,
            names=names,
            as_float32=dtype == "float32",
            max_shard_bytes=max_shard_bytes,
            other_files=_describe_shipped_model(place) if isinstance(place, Path) else None,
        )
    _report(model, export, out)
