"""The generated references are current and complete."""

import re
import tomllib
from dataclasses import make_dataclass

import pytest

from decoupled_diloco.config.fields import parse_value, settings_of
from decoupled_diloco.errors import Reason
from decoupled_diloco.recipes import RECIPES
from learner_client.config.environment import ScriptSettings
from scripts.docs_site import linked_files, menu
from scripts.write_docs import (
    COMMANDS,
    CONFIGURATION,
    NAMES,
    PROGRAMS,
    REFERENCE,
    SECTIONS,
    commands,
    configuration,
    meaning,
    names,
    reference,
    walk,
)


def test_the_configuration_reference_is_current():
    assert CONFIGURATION.read_text(encoding="utf-8") == configuration(), "run make docs"


def test_the_command_reference_is_current():
    assert COMMANDS.read_text(encoding="utf-8") == commands(), "run make docs"


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_flag_is_listed_under_its_command(program):
    sections = dict(x.split("\n", 1) for x in commands().split("\n## "))
    for name, command in walk(program, PROGRAMS[program]):
        flags = {x for option in command.params for x in option.opts if x.startswith("-")}
        assert flags <= set(re.findall(r"`(-[\w-]+)`", sections[name])), name


def test_every_variable_of_a_script_is_on_the_settings_page():
    listed = {x.name for x in settings_of(SECTIONS["learner"])}
    listed |= {x.lower() for x in re.findall(r"`DILOCO_(\w+)`", configuration())}
    assert {x.name for x in settings_of(ScriptSettings)} <= listed


def test_the_names_of_all_settings_are_current():
    assert NAMES.read_text(encoding="utf-8") == names(), "run make docs"


def test_the_tables_of_codes_and_metrics_are_current():
    assert REFERENCE.read_text(encoding="utf-8") == reference(), "run make docs"


def test_every_reason_code_is_explained_once():
    section = reference().split("## Reason codes")[1].split("\n## ")[0]
    assert sorted(re.findall(r"(?m)^\| `([A-Z_]+)` \| \w", section)) == sorted(Reason)


@pytest.mark.parametrize("section", SECTIONS)
def test_every_setting_is_listed_with_a_default_that_reads_back_from_a_file(section):
    table = configuration().split(f"## [{section}]")[1].split("\n## ")[0]
    classic = RECIPES["classic"] if section == "run" else {}
    shown = dict(re.findall(r"(?m)^\| `(\w+)` \| [^|]+ \| (.*?) \|", table))
    for setting in settings_of(SECTIONS[section]):
        if setting.default is None:
            assert shown[setting.name] == "unset"
            continue
        texts = re.findall(r"`(.*?)`", shown[setting.name])
        values = [parse_value(setting, tomllib.loads(f"x = {x}")["x"], section) for x in texts]
        assert values[0] == setting.default
        assert values[-1] == classic.get(setting.name, setting.default)


def test_a_setting_without_a_description_is_refused():
    cls = make_dataclass("Bare", [("depth", int, 1)])
    with pytest.raises(ValueError, match=r"Bare\.depth is not described"):
        meaning(cls, settings_of(cls)[0])


def test_the_site_has_the_files_that_links_lead_to_and_the_menu_of_the_readme(tmp_path):
    pages = {
        "README.md": "[x](LICENSE)\n## Documentation\n| Goal | Pages |\n| Start | [a](docs/a.md) |",
        "docs/a.md": "[b](../results/b.md#top), [gone](gone.md), [web](https://example.com/c.md)",
        "results/b.md": "![plot](b.png) [back](../README.md)",
        "results/b.png": "",
        "LICENSE": "",
    }
    for name, text in {**pages, "results/unlinked.md": ""}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert linked_files(tmp_path) == set(pages)
    assert menu(tmp_path) == [{"Home": "README.md"}, {"Start": ["docs/a.md"]}]
