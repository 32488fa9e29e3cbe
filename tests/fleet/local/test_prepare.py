"""``diloco prepare``: everything that processes need which `diloco run` does not start."""

import json
import shutil
import stat
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.commands.prepare import command
from diloco_fleet.local.prepare import with_corpus
from diloco_fleet.local.settings import resolve
from diloco_fleet.run_files import RunFiles
from learner_client.train.corpus import INDEXED, PACKED, open_corpus, read_info
from learner_client.train.data import batch_of
from synchronizer_server.cli import SECTIONS
from synchronizer_server.election.authentication import read_key
from tests.support.messages import mentions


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
        assert mentions(output, "warning", "1 bad record", "line 2", folder / "a.jsonl", "null")


def test_a_users_command_keeps_its_data_length_and_gets_no_corpus(tmp_path: Path) -> None:
    files, line = RunFiles(tmp_path / "run"), "python train.py --betas '0.9, 0.95'"
    result = prepare(files.root, "--data-mode=leases", command=line, data_length=12345)
    run = served(files)
    assert (run.data_mode, run.data_length, run.trainer_json) == ("leases", 12345, "")
    assert not files.data.exists()
    assert f"command: {line}" in result.output


def test_a_data_mode_that_is_not_given_is_left_to_the_store(tmp_path: Path) -> None:
    files = RunFiles(tmp_path / "run")
    for _ in range(2):
        prepare(files.root, command="python train.py")
        assert "data_mode" not in files.synchronizer_config.read_text()
    assert (served(files).data_mode, served(files).epochs) == ("leases", 1)


def test_a_compose_project_keeps_what_an_earlier_release_gave_it_by_default(tmp_path: Path) -> None:
    files = RunFiles(tmp_path / "run")
    prepare(files.root, "--data-mode=shards", command="python train.py", total_global_steps=800)
    before = served(files)
    prepare(files.root, command="python train.py")
    assert served(files) == before


def test_a_data_length_that_is_not_the_corpus_length_is_never_replaced_silently(
    tmp_path: Path, text: Path
) -> None:
    with pytest.raises(UsageError, match=r"DILOCO_DATA_LENGTH is 12345, but .* DILOCO_COMMAND"):
        prepare(tmp_path / "run", data=text, data_mode="leases", data_length=12345)
    (config := tmp_path / "run.toml").write_text("[run]\ndata_length = 12345\n")
    result = prepare(tmp_path / "run", f"--config={config}", data_mode="leases")
    assert "warning: [run] data_length is 12345" in result.output


def test_a_configuration_keeps_the_stored_settings_that_it_omits(
    tmp_path: Path, text: Path
) -> None:
    files = RunFiles(tmp_path / "run")
    prepare(files.root, "--data-mode=leases", data=text, batch_size=3)
    wanted = tomllib.loads(files.config.read_text())
    wanted["fleet"]["data_cache_mb"] = 77
    (config := tmp_path / "more.toml").write_text("[fleet]\ndata_cache_mb = 77\n")
    prepare(files.root, "--config", str(config))
    assert tomllib.loads(files.config.read_text()) == wanted


def test_sources_and_weights_take_several_words(tmp_path: Path, text: Path) -> None:
    files = RunFiles(tmp_path / "run")
    a, b, c, d = (str(shutil.copy(text, tmp_path / f"{x}.txt")) for x in "abcd")
    prepare(files.root, "--data", a, b, "--data-weights", "7", "3", f"--held-out-data={c}", d)
    corpus = open_corpus(files.data)
    assert list(corpus.train.index.shares) == [0.7, 0.3]
    assert corpus.info.num_tokens == corpus.info.num_held_out_tokens == 2 * 8402


def test_another_spelling_of_a_path_is_the_same_source(tmp_path: Path, text: Path) -> None:
    (folder := tmp_path / "in").mkdir()
    shutil.copy(text, folder)
    prepare(tmp_path / "run", "--data", str(folder))
    assert "is prepared" in prepare(tmp_path / "run", "--data", f"{tmp_path}/./in/").output


def test_a_source_that_was_not_used_is_never_recorded(tmp_path: Path, text: Path) -> None:
    files = RunFiles(tmp_path / "run")
    prepare(files.root, data=text)
    before = files.config.read_text()
    with pytest.raises(UsageError, match=r"--data differs.*text\.txt"):
        prepare(files.root, "--data", "new.txt")
    assert "warning: data is ignored" in prepare(files.root, data="new.txt").output
    assert "warning" not in prepare(files.root, "--data", str(text)).output
    assert files.config.read_text() == before


@pytest.mark.parametrize("kind", ["packed", "indexed"])
def test_a_prepared_corpus_serves_other_machines(tmp_path: Path, text: Path, kind: str) -> None:
    first, learner, leader, blind = (RunFiles(tmp_path / x / "run") for x in "abcd")
    prepare(first.root, "--data-mode=leases", data=text, corpus_format=kind)
    run, corpus = served(first), open_corpus(first.data)
    text.unlink()
    prepare(learner.root, "--data-mode=leases", data=f"file://{first.data}")
    flags = "--data-mode=leases", "--settings-only"
    prepare(leader.root, *flags, data=first.data)
    prepare(
        blind.root, *flags, data=text, corpus_hash=corpus.info.hash, data_length=run.data_length
    )
    assert served(learner) == served(leader) == served(blind) == run
    assert not any(x.exists() for x in (leader.data, blind.data, learner.data / "shards"))
    inputs, _ = batch_of(open_corpus(learner.data, corpus.info.hash), [0], 8)
    assert bytes(inputs[0].tolist()) == b"All work"


@pytest.mark.parametrize("weights", ["[3, 1]", "[0.75, 0.25]", '"3,1"', '["75%", "25%"]'])
def test_weights_are_read_from_a_file(tmp_path: Path, text: Path, weights: str) -> None:
    (other := tmp_path / "other.txt").write_text("More words. " * 200)
    (config := tmp_path / "a.toml").write_text(f"[fleet]\ndata_weights = {weights}\n")
    result = prepare(tmp_path / "run", f"--config={config}", "--data", str(text), str(other))
    assert mentions(result.output, "25.00%", other)


@pytest.mark.parametrize("form", ["{} = 1", "[{}]", "x = {{ {} = 1 }}"])
def test_a_key_with_countless_dots_is_refused(tmp_path: Path, form: str) -> None:
    (config := tmp_path / "a.toml").write_text(form.format('a."b".' * 50_000 + "c"))
    with pytest.raises(UsageError, match="nested more than"):
        prepare(tmp_path / "run", f"--config={config}")


def test_only_a_new_local_run_indexes_large_data_unasked(tmp_path, text, monkeypatch) -> None:
    monkeypatch.setattr("learner_client.train.tokens.plan._INDEXED_FROM_BYTES", 1)
    prepare(tmp_path / "pod", data=text)
    assert read_info(tmp_path / "pod/data").format_version == PACKED
    for name, file, kind in (("new", None, INDEXED), ("old", tmp_path / "pod/config.toml", PACKED)):
        given = resolve({"data": (str(text),)}, {}, file, default_run_id=name)
        fleet = with_corpus(RunFiles(tmp_path / name), given).fleet.value
        assert read_info(tmp_path / name / "data").format_version == kind
        assert (fleet.corpus_format == "indexed") == (kind == INDEXED)
