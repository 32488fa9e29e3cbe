"""Commands, settings, links and generated blocks in the documents match the code.

No test here depends on the wording, the headings or the order of a page.
"""

import ast
import re
import tomllib
from pathlib import Path

import click
import pytest

from decoupled_diloco.config.fields import parse_value, settings_of
from decoupled_diloco.errors import (
    EXIT_TOLD_TO_LEAVE,
)
from diloco_fleet.chaos.scenario_file import parse_scenario
from diloco_fleet.cli import diloco
from diloco_fleet.local.settings import SECTIONS
from learner_client.cli import cli as diloco_learner
from scripts.docs_site import linked_files, menu
from scripts.write_docs import written_text
from synchronizer_server.cli import cli as diloco_synchronizer
from tests.support.core.diagram import diagram
from tests.support.documents import anchors, blocks, page

ROOT = Path(__file__).parents[2]
PAGES = [
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md")),
    *(ROOT / name / "README.md" for name in ("benchmarks", "compose", "tests/gpu")),
    ROOT / "SECURITY.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "k8s").rglob("README.md")),
]
MANUAL = "\n".join(path.read_text(encoding="utf-8") for path in PAGES if path.stem != "commands")
"""The text of all pages but the one that is generated from the commands themselves."""


def test_the_manual_can_be_read_in_an_afternoon():
    """Counts as `wc -w` does, with code and tables, and with the prose around generated tables."""
    paths = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    words = {path: len(written_text(path).split()) for path in paths}
    assert sum(words.values()) <= 26_000
    assert words[ROOT / "README.md"] <= 1_000
    assert words.pop(ROOT / "docs/api.md") < 50, "it only names the modules that MkDocs renders"


def test_the_readme_lists_every_page():
    listed = {ROOT / name for section in menu()[1:] for names in section.values() for name in names}
    assert set((ROOT / "docs").rglob("*.md")) <= listed


def test_the_readme_deploys_with_the_commands_of_the_tutorial():
    section = (ROOT / "README.md").read_text("utf-8").partition("diloco init")[2]
    shown = "".join(blocks("```sh\ndiloco init" + section.partition("\n## ")[0], "sh"))
    # The tutorial names the file in a variable.
    shown = re.sub(r" +#.*| --env-file compose\.env", "", shown)
    for command in re.split(r"\n| && ", shown.strip()):
        assert command in page("containers")


def test_the_tutorial_shows_the_lines_of_its_script():
    [port] = blocks(page("getting-started"), "diff")
    script = (ROOT / "examples/train.py").read_text("utf-8")
    for line in port.splitlines():
        assert (line[1:].strip() in script) != line.startswith("-"), line


def test_the_example_scenario_is_valid():
    [text] = blocks(page("chaos"), "toml")
    assert parse_scenario(text, "example", where="chaos.md").faults


def test_the_diagram_is_drawn_from_the_table():
    assert diagram() in MANUAL


def test_a_name_that_links_to_a_module_is_defined_there():
    """This covers the table from the paper's steps to the code, and the index of the API."""
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./([\w/]+)\.py\)", MANUAL)
    assert links
    for name, path in links:
        # The source is only parsed, because a module may need a library that is not installed.
        scope = ast.parse((ROOT / f"{path}.py").read_text(encoding="utf-8"))
        for word in name.split("."):
            scope = next((x for x in scope.body if getattr(x, "name", None) == word), None)
            assert scope is not None, name


def test_test_files_named_in_the_documents_exist():
    named = set(re.findall(r"\btest_\w+\.py", MANUAL))
    assert named <= {path.name for path in (ROOT / "tests").rglob("test_*.py")}


def test_example_settings_exist_and_have_valid_values():
    examples = re.findall(r"```toml\n(\[run\].*?)```", MANUAL, re.DOTALL)
    assert examples
    for section, values in (item for block in examples for item in tomllib.loads(block).items()):
        known = {s.name: s for s in settings_of(SECTIONS[section])}
        assert set(values) <= set(known), section
        converted = {k: parse_value(known[k], v, section) for k, v in values.items()}
        SECTIONS[section](**converted)


@pytest.mark.parametrize(
    ("program", "group"),
    [
        ("diloco", diloco),
        ("diloco-learner", diloco_learner),
        ("diloco-synchronizer", diloco_synchronizer),
    ],
)
def test_commands_and_flags_of_the_documents_exist(program, group):
    uses = re.findall(
        rf"(?<![\w-])(?<!-n ){program} ([a-z]+)\b([^\n`|]*)", MANUAL.replace("\\\n", "")
    )
    assert uses
    for command, rest in uses:
        found = group.get_command(click.Context(group), command)
        assert found is not None, f"{program} {command}"
        if isinstance(found, click.Group) and rest.split():
            within = rest.split()[0]
            found = found.get_command(click.Context(found), within)
            assert found is not None, f"{program} {command} {within}"
        flags = {flag for p in found.params for flag in (*p.opts, *p.secondary_opts)}
        own_arguments = rest.partition(" -- ")[0]  # The rest belongs to the user's command.
        for flag in re.findall(r"(--[a-z-]+)", own_arguments):
            assert flag in flags | {"--help"}, f"{program} {command} {flag}"


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_to_files_and_headings(path):
    for name, anchor in re.findall(r"\]\((?!http)([^)#]*)#?([^)]*)\)", path.read_text("utf-8")):
        target = path.parent / name if name else path
        assert target.exists(), name
        if anchor:
            assert anchor in anchors(target), f"{name}#{anchor}"


def test_no_page_of_the_site_links_to_a_folder():
    """The site has no listings of folders, so `make docs` would fail."""
    for path in (ROOT / name for name in linked_files() if name.endswith(".md")):
        for name in re.findall(r"\]\((?!http)([^)#]+)", path.read_text("utf-8")):
            assert not (path.parent / name).is_dir(), f"{path.name}: {name}"


def test_a_drained_learner_exits_with_the_documented_code():
    assert EXIT_TOLD_TO_LEAVE == 80
