"""``diloco prepare``: everything that processes need which `diloco run` does not start."""

from __future__ import annotations

import json
import stat
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.commands.prepare import command
from diloco_fleet.run_files import RunFiles
from learner_client.train.corpus import open_corpus
from synchronizer_server.cli import SECTIONS
from synchronizer_server.server import read_key


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """Enough to train on."""
    path = tmp_path / "text.txt"
    path.write_text("All work and no play makes a dull corpus. " * 200)
    return path


def prepare(root: Path, *arguments: str, **variables: object) -> Result:
    environment = {f"DILOCO_{name.upper()}": str(value) for name, value in variables.items()}
    result = CliRunner().invoke(command, ["--run-dir", str(root), *arguments], env=environment)
    if isinstance(result.exception, Exception):
        raise result.exception
    return result


def served(files: RunFiles) -> RunSettings:
    """The settings as a synchronizer reads them."""
    others = {name: cls for name, cls in SECTIONS.items() if name != "run"}
    return load_settings(
        RunSettings,
        flags={"trainer_json": files.trainer.read_text()},
        environ={},
        file=files.synchronizer_config,
        section="run",
        others=others,
    ).value


def test_a_synchronizer_and_learners_find_what_they_need(tmp_path: Path, text: Path) -> None:
    files, key = RunFiles(tmp_path / "run"), tmp_path / "secret" / "key"
    key.parent.mkdir()
    result = prepare(
        files.root, "--key-file", str(key), data=text, num_learners=3, data_mode="leases"
    )
    assert "run run is prepared" in result.output
    run = served(files)
    corpus = open_corpus(files.data, json.loads(run.trainer_json)["corpus_hash"])
    assert (run.run_id, run.num_learners) == ("run", 3)
    assert run.data_length == corpus.info.num_tokens // 128
    assert len(read_key(key)) == 64
    assert stat.S_IMODE(key.stat().st_mode) == 0o600


def test_prepared_again_it_keeps_corpus_and_key_and_takes_what_is_given_now(
    tmp_path: Path, text: Path
) -> None:
    files, key = RunFiles(tmp_path / "run"), tmp_path / "key"
    prepare(files.root, "--key-file", str(key), data=text, quorum=2)
    before = served(files), key.read_bytes(), (files.data / "corpus.json").stat().st_mtime_ns
    text.unlink()
    prepare(files.root, "--key-file", str(key), total_global_steps=77)
    run = served(files)
    assert (before[0].quorum, before[0].total_global_steps) == (2, 800)
    assert (run.quorum, run.total_global_steps) == (2, 77)
    assert before[1:] == (key.read_bytes(), (files.data / "corpus.json").stat().st_mtime_ns)


def test_interrupted_preparation_is_completed(tmp_path: Path, text: Path) -> None:
    files = RunFiles(tmp_path / "run")
    prepare(files.root, data=text)
    files.config.unlink()
    files.trainer.unlink()
    prepare(files.root, data=text)
    assert served(files).trainer_json


def test_output_names_what_was_read_and_skipped_also_for_a_kept_corpus(tmp_path: Path) -> None:
    (folder := tmp_path / "dataset").mkdir()
    (folder / "README.md").write_text("A dataset.")
    (folder / "a.jsonl").write_text(f'{{"body": "{"word " * 40}"}}\n{{"body": null}}\n')
    (other := tmp_path / "b.txt").write_text("more")
    flags = ("--data", str(folder), str(other), "--text-field", "body")
    for output in (prepare(tmp_path / "run", *flags).output, prepare(tmp_path / "run").output):
        assert f"data: read {folder}/a.jsonl as JSON: 204 tokens" in output
        assert f"data: read {other} as text: 6 tokens" in output
        assert f"data: skipped {folder}/README.md: documentation" in output
        assert f"warning: skipped 1 bad record: line 2 of {folder}/a.jsonl has null" in output


def test_a_users_command_keeps_its_data_length_and_gets_no_corpus(tmp_path: Path) -> None:
    files, line = RunFiles(tmp_path / "run"), "python train.py --betas '0.9, 0.95'"
    result = prepare(files.root, "--data-mode=leases", command=line, data_length=12345)
    run = served(files)
    assert (run.data_mode, run.data_length, run.trainer_json) == ("leases", 12345, "")
    assert not files.data.exists()
    assert f"command: {line}" in result.output


def test_a_data_length_that_is_not_the_corpus_length_is_never_replaced_silently(
    tmp_path: Path, text: Path
) -> None:
    with pytest.raises(UsageError, match=r"DILOCO_DATA_LENGTH is 12345, but .* DILOCO_COMMAND"):
        prepare(tmp_path / "run", data=text, data_mode="leases", data_length=12345)
    (config := tmp_path / "run.toml").write_text("[run]\ndata_length = 12345\n")
    result = prepare(tmp_path / "run", f"--config={config}", data_mode="leases")
    assert "warning: [run] data_length is 12345" in result.output


def test_default_settings_are_those_that_a_released_standby_reads(
    tmp_path: Path, text: Path
) -> None:
    prepare(tmp_path / "run", data=text)
    released = Path(__file__).parents[2] / "compatibility/ec0a359/finished/synchronizer.toml"
    paths = RunFiles(tmp_path / "run").synchronizer_config, released
    ours, theirs = (tomllib.loads(x.read_text())["run"] for x in paths)
    assert ours.keys() <= theirs.keys()
    assert ours["outer_optimizer"] == theirs["outer_optimizer"]
