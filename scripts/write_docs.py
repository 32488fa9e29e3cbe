"""Writes docs/configuration.md from the settings, and the API reference (see `make docs`)."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import click
import pdoc
import pdoc.render

from decoupled_diloco.config.fields import Setting, parse_text, settings_of, toml_value, with_unit
from diloco_fleet.commands import run, simulate
from diloco_fleet.local import settings as fleet_settings
from diloco_fleet.report.text import markdown_table
from diloco_fleet.simulation.scale.model import FleetModel
from learner_client import cli as learner
from synchronizer_server import cli as synchronizer

ROOT = Path(__file__).resolve().parents[1]
CONFIGURATION = ROOT / "docs" / "configuration.md"

SECTIONS = {
    **fleet_settings.SECTIONS,
    **synchronizer.SECTIONS,
    **learner.SECTIONS,
    "model": FleetModel,
}
_READERS: dict[str, tuple[click.Command, set[str]]] = {
    "diloco run": (run.command, set(fleet_settings.SECTIONS)),
    "diloco-synchronizer serve": (synchronizer.serve, set(synchronizer.SECTIONS)),
    "diloco-learner train": (learner.train_command, {"learner"}),
    "diloco-learner evaluate": (learner.evaluate_command, {"evaluator"}),
    "diloco simulate": (simulate.command, {"model"}),
}
_HEAD = """\
<!-- Written from the code by `make docs`; a test compares. -->
# Configuration

A setting comes from its flag, else from the variable `DILOCO_<NAME>` (as in `DILOCO_QUORUM`), else
from its section of the TOML file given with `--config`, else it has its default. Unknown keys and
variables are refused with the nearest name. A list is a repeated flag, or a variable with commas.
`--no-NAME` turns a switch off.

A store that holds a run replaces the defaults of the settings below with its own values, kept in
`settings.json`. A conflicting value is refused by name.

| setting | may change at a restart |
| --- | --- |
| `data_mode` | no |
| `num_learners` | with leases |
| `data_length` | with shards, where it has no effect |
| `strategy`, `num_fragments`, `overlap` | if the layout stays the same |
| `outer_optimizer`, `outer_learning_rate`, `outer_momentum` | yes; the buffer carries over |
| shipped trainer: corpus, `seed`, `sequence_length` | no |
| shipped trainer: `batch_size` | with leases |

A store without that file takes the values from its tape. Without a tape only the layout and the
data mode are known, so give the run's `num_learners` at the first start.

`diloco run` has defaults of its own for `run_id` and `total_global_steps`, and fits the trainer's
schedule and shards to the run. `diloco simulate` and `diloco plan` read `[model]` and `[run]`, with
variables `DILOCOSIM_<NAME>`.
"""


def meaning(cls: type, setting: Setting) -> str:
    """A setting's help, else its entry under Attributes; raises ValueError where it has neither."""
    entry = re.search(rf"(?m)^ {{4}}{setting.name}: (.*(?:\n {{8}}.*)*)", inspect.getdoc(cls) or "")
    text = setting.help or (entry[1].replace("``", "`").removesuffix(".") if entry else "")
    if not text:
        raise ValueError(f"{cls.__name__}.{setting.name} is not described; give it a help text")
    return text


def _row(cls: type, setting: Setting, commands: list[click.Command]) -> list[str]:
    kind = {tuple: "list", Path: "path"}.get(setting.kind, setting.kind.__name__)
    default = "unset" if setting.default is None else f"`{toml_value(setting.default)}`"
    if setting.units and isinstance(setting.default, float):
        kind += f" ({', '.join(setting.units)})"
        rounded = with_unit(setting.default, setting.units)
        if parse_text(setting, rounded, "its default") == setting.default:
            default = f'`"{rounded}"`'
    flags = [
        next((f"`{x.opts[0]}`" for x in command.params if x.name == setting.name), "-")
        for command in commands
    ]
    return [f"`{setting.name}`", kind, default, meaning(cls, setting), *flags]


def configuration() -> str:
    """The text of docs/configuration.md."""
    parts = [_HEAD]
    for section, cls in SECTIONS.items():
        readers = {f"`{name}`": x for name, (x, read) in _READERS.items() if section in read}
        rows = [_row(cls, setting, list(readers.values())) for setting in settings_of(cls)]
        summary = (inspect.getdoc(cls) or "").partition("\n\n")[0]
        table = markdown_table(("setting", "type", "default", "meaning", *readers), rows)
        parts.append(f"## [{section}]\n\n{summary}\n\n{table}")
    return "\n".join(parts)


def write_api(folder: Path) -> None:
    """Writes what `learner_client` exports, and the settings that it is served, as HTML."""
    pdoc.render.configure(docformat="google")
    pdoc.pdoc("learner_client", "decoupled_diloco.settings", output_directory=folder)


def main() -> None:
    """Writes both."""
    api = ROOT / "artifacts" / "api"
    CONFIGURATION.write_text(configuration(), encoding="utf-8")
    write_api(api)
    print(f"wrote {CONFIGURATION.relative_to(ROOT)} and {api.relative_to(ROOT)}/index.html")


if __name__ == "__main__":
    main()
