"""Experiments write their result files, and the documents link to every committed table."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.harness.output import FOLDERS, publish
from benchmarks.harness.provenance import provenance
from diloco_fleet.report.plots import new_figure

ROOT = Path(__file__).parents[2]
PAGES = (ROOT / "docs/results.md", ROOT / "benchmarks/README.md")


@pytest.mark.parametrize("kind", FOLDERS)
def test_the_documents_link_to_every_table(kind):
    linked = {
        (page.parent / target).resolve()
        for page in PAGES
        for target in re.findall(r"\]\(([^)#]+\.md)", page.read_text(encoding="utf-8"))
    }
    folder = FOLDERS[kind].resolve()
    assert {path for path in linked if path.parent == folder} == set(folder.glob("*.md")) != set()


def test_publish_writes_data_table_and_plot(tmp_path, monkeypatch):
    monkeypatch.setitem(FOLDERS, "bench", tmp_path)
    publish("demo", {"seconds": [1.5]}, "| table |\n", new_figure(1.0, 1.0), kind="bench")
    assert json.loads((tmp_path / "demo.json").read_text()) == {"seconds": [1.5]}
    assert (tmp_path / "demo.md").read_text() == f"| table |\n\n{provenance()}\n"
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")


def test_a_result_names_its_commit_and_admits_changed_source(tmp_path, monkeypatch):
    def git(words):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words.split()]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    monkeypatch.setattr("benchmarks.harness.provenance.ROOT", tmp_path)
    git("init --quiet")
    assert "unknown commit" in provenance()
    git("commit --allow-empty --no-gpg-sign --message first")
    (tmp_path / "result.txt").touch()
    assert f"commit {git('rev-parse --short HEAD')}," in provenance()
    (tmp_path / "source.py").touch()
    assert "uncommitted" in provenance()
