"""Copies the settings and the version into the deployment files.

Their sources are the settings' declarations and pyproject.toml, which Helm and Docker cannot read.
Tests check that the copies are current.
"""

import json
import math
import re
import sys
import tomllib
from collections.abc import Mapping
from pathlib import Path

from decoupled_diloco.codecs import AUTO, codec_names
from decoupled_diloco.config.fields import Setting, settings_of
from decoupled_diloco.config.spellings import TIME
from diloco_fleet.local.settings import SECTIONS
from learner_client.config.automatic import GUESSES, SERVICES

ROOT = Path(__file__).resolve().parents[1]
CHART = ROOT / "k8s" / "chart"

_DIGITS = "[0-9][0-9_]*"
_DECIMAL = rf"({_DIGITS}(\.[0-9_]*)?|\.{_DIGITS})"
_EXPONENT = "[eE][+-]?[0-9]+"
_DERIVED = {"run": {"trainer_json"}, "trainer": {"total_global_steps", "num_shards", "corpus_hash"}}
"""By section of the chart's values, the settings that follow from others."""
_OF_CORPUS = ("data", "text_field", "max_bad_fraction")
"""Settings of ``[fleet]`` that the chart takes under ``trainer``."""
# A number may be a text such as 5min. Only the program can check the bounds of such a text.
_SCHEMAS: dict[type, dict[str, object]] = {
    bool: {"type": "boolean"},
    int: {"type": ["integer", "string"]},
    float: {"type": ["number", "string"]},
    str: {"type": "string"},
    tuple: {"type": ["string", "array"], "items": {"type": "string"}},
}

# The files that name the project's version, and a pattern for the text before it.
_VERSION_PREFIXES = {
    "Dockerfile": r"^ARG VERSION=",
    "k8s/chart/Chart.yaml": r"^version: |^appVersion: ",
}


def number_pattern(units: Mapping[str, float] | None = None, *, is_whole: bool = False) -> str:
    """Returns a regular expression for the unsigned texts of numbers that `spellings` reads.

    It cannot tell whether a fraction with an exponent or a unit, such as ``1.5k``, is whole.
    """
    forms = [rf"{_DIGITS}(\.0*)?|{_DECIMAL}{_EXPONENT}"]
    if not is_whole:
        forms = [f"{_DECIMAL}({_EXPONENT})?"]
    if units:
        forms.append(f"{_DECIMAL}({_EXPONENT})? *({'|'.join(units)})")
    return f"^({'|'.join(forms)}) *$"


def versioned_files() -> dict[Path, str]:
    """Content of every file that names the project's version, with that of pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    files = {}
    for name, prefix in _VERSION_PREFIXES.items():
        pattern = re.compile(rf"({prefix})\d+\.\d+\.[\w.]+", re.MULTILINE)
        text = (ROOT / name).read_text(encoding="utf-8")
        files[ROOT / name] = pattern.sub(rf"\g<1>{project['version']}", text)
    return files


def chart_files() -> dict[Path, str]:
    """Content of the chart's files that check settings: its schema, and what templates read."""
    fleet = {x.name: x for x in settings_of(SECTIONS["fleet"])}
    sections = {
        name: [x for x in settings_of(SECTIONS[name]) if x.name not in derived]
        for name, derived in _DERIVED.items()
    }
    sections["trainer"] += [fleet[name] for name in _OF_CORPUS]
    schema = (CHART / "values.schema.json").read_text(encoding="utf-8")
    for name, settings in sections.items():
        rows = ",\n".join(f'        "{x.name}": {json.dumps(_schema_of(x))}' for x in settings)
        properties = rf'(?s)(\n    "{name}": {{.*?"properties": {{\n).*?(\n      }})'
        schema = re.sub(properties, r"\1" + rows.replace("\\", r"\\") + r"\2", schema, count=1)
    integrations = json.dumps({"enum": ["", *fleet["integration"].choices]})
    schema = re.sub(r'(?m)(?<=^    "integration": ).*(?=,$)', integrations, schema)
    automatic = json.dumps({"type": "string", "pattern": _automatic_pattern()})
    schema = re.sub(r'(?m)(?<=^        "automatic": ).*(?=,$)', automatic, schema)
    lines = ["# Made from the settings' declarations by `make manifests`; a test compares."]
    for name, settings in sections.items():
        lines.append(f"{name}:")
        for x in settings:
            facts = {"default": x.default} | ({"choices": x.choices} if x.choices else {})
            lines.append(f"  {x.name}: {json.dumps(facts)}")
    codecs = [
        "# Made from the table of codecs by `make manifests`; a test compares.",
        f"offered: {json.dumps([AUTO, *codec_names()])}",
        f"accepted: {json.dumps([AUTO, *codec_names(all_blocks=True)])}",
    ]
    return {
        CHART / "files" / "codecs.yaml": "\n".join(codecs) + "\n",
        CHART / "values.schema.json": schema,
        CHART / "files" / "settings.yaml": "\n".join(lines) + "\n",
    }


def _schema_of(setting: Setting) -> dict[str, object]:
    """Choices are left to validate.yaml, which accepts any spelling of them."""
    if "off" in setting.choices:  # YAML reads an unquoted `off` as false.
        return {"enum": [*setting.choices, False]}
    bounds = dict(zip(("minimum", "maximum"), setting.bounds, strict=True))
    schema = _SCHEMAS[setting.kind] | {k: x for k, x in bounds.items() if math.isfinite(x)}
    if setting.kind in (int, float):
        units = TIME if setting.is_duration else setting.units
        schema["pattern"] = number_pattern(units, is_whole=setting.kind is int)
    return schema


def _automatic_pattern() -> str:
    """Matches the values of ``automatic``, and the empty text, which stands for its default."""
    names = "|".join(name.replace("_", "[_-]") for name in (*SERVICES, *GUESSES))
    return f"(?i)^[, ]*((all|declared|none|[+-]({names}))([, ]+|$))*$"


def main() -> int:
    """Writes the manifests."""
    for path, content in (chart_files() | versioned_files()).items():
        path.write_text(content, encoding="utf-8")
        print(f"wrote {path.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
