"""The flags that decide what a run's data folder holds, for ``diloco run`` and ``prepare``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import click

from decoupled_diloco.config.loading import CommandT, click_options
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.local.settings import FleetSettings

_OF_TRAINER: Final = {
    "model": "Hugging Face architecture to train instead of a preset: a name on the hub, a folder "
    "or a config.json",
    "init_from": "Hugging Face model whose weights the run starts from; the default of --model",
    "tokenizer": "bytes, or a Hugging Face tokenizer: a name on the hub, a folder or a "
    "tokenizer.json [default: bytes, or the model's own]",
}
_OF_FLEET: Final = ("data", "text_field", "max_bad_fraction")
CORPUS_FLAGS: Final = (*_OF_TRAINER, *_OF_FLEET)


def corpus_options(command: CommandT) -> CommandT:
    """Adds an option for each of `CORPUS_FLAGS`."""
    command = click_options(FleetSettings, include=_OF_FLEET)(command)
    for name, help_text in reversed(_OF_TRAINER.items()):
        command = click.option(_flag(name), metavar="NAME_OR_PATH", help=help_text)(command)
    return command


def refuse_on_resume(flags: Mapping[str, object]) -> None:
    """Raises UsageError (CONFIG_CONFLICT) for a flag that a resumed run would have to ignore."""
    for name in CORPUS_FLAGS:
        if flags[name] not in (None, ()):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{_flag(name)} cannot be given with --resume: a run keeps its corpus and its "
                "model; begin a new run",
            )


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
