"""The chart's schema accepts the texts that the programs read, and refuses the others."""

import json
import re

import pytest

from decoupled_diloco.config.fields import parse_text, settings_of
from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from learner_client.config.automatic import GUESSES, SERVICES, select
from learner_client.train.settings import TrainSettings
from tests.support.deploy.chart import CHART

SECTIONS = json.loads((CHART / "values.schema.json").read_text())["properties"]
NUMBERS = (
    "20", "20 ", "10_000", "20.0", "0.5", ".5", "5.", "2e10", "1.5E3", "2e", "1.2.3", "0x10",
    "20B", "20 b", "1.5k", "2e3M", "20G", "20Gi", "20,000", "20 000", "20%", "20BB",
    "200ms", "5 Minutes", "1m30s", "1h 30min", "2w", "5min3", "1:30",
)  # fmt: skip


def is_read(read, *arguments) -> bool:
    try:
        read(*arguments)
    except UsageError:
        return False
    return True


@pytest.mark.parametrize(("section", "cls"), [("run", RunSettings), ("trainer", TrainSettings)])
def test_a_number_passes_the_schema_exactly_if_the_parser_reads_it(section, cls):
    schemas = SECTIONS[section]["properties"]
    numbers = [x for x in settings_of(cls) if x.kind in (int, float) and x.name in schemas]
    assert numbers
    for setting in numbers:
        passed = [x for x in NUMBERS if re.search(schemas[setting.name]["pattern"], x)]
        assert passed == [x for x in NUMBERS if is_read(parse_text, setting, x, "")], setting.name


def test_automatic_passes_the_schema_exactly_if_a_learner_reads_it():
    pattern = SECTIONS["learner"]["properties"]["automatic"]["pattern"]
    texts = [
        "",
        "all",
        "Declared, +fine-tuning",
        "none +signals",
        "signals",
        "all,-typo",
        "allnone",
    ]
    for text in texts + [f"all,-{name}" for name in (*SERVICES, *GUESSES)]:
        assert bool(re.search(pattern, text)) == is_read(select, text), text
