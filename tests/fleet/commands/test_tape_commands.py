"""From `diloco simulate` to `diloco replay` on the command line, and the mistakes on the way."""

import errno
import json
import os
import runpy
import shutil
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeNote, TapeRecord
from diloco_fleet.cli import diloco
from diloco_fleet.replay.preparing import setup_for
from diloco_fleet.replay.script import script_of
from synchronizer_server.tape.frames import PREAMBLE, Framer
from synchronizer_server.tape.reader import Tape
from tests.support.messages import mentions

SIMULATE = "simulate --duration 9s --num-learners 2"
SMALL = "--batch-size 1 --sequence-length 8"


def said(line):
    done = CliRunner().invoke(diloco, line, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def refused(line):
    with pytest.raises(DilocoError) as caught:
        said(line)
    return str(caught.value)


def write(name, records):
    payload = TapeFrame(records=records).SerializeToString()
    Path(name).write_bytes(PREAMBLE + Framer().frame(payload))


@pytest.fixture(autouse=True)
def records(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("nobody waits for anybody. " * 200)
    assert "diloco replay fleet.tape" in said(f"{SIMULATE} --tape fleet.tape")
    return list(Tape(Path("fleet.tape")))


def test_a_simulated_fleet_is_trained():
    text = said(f"replay fleet.tape --data text.txt {SMALL} --until 99")
    assert mentions(text, 99, "beyond", "evaluation loss")


def test_the_example_of_the_documentation_runs(capsys):
    page = (Path(__file__).parents[3] / "docs/tapes.md").read_text()
    Path("example.py").write_text(page.split("```python")[1].split("```")[0])
    runpy.run_path("example.py")
    assert 0 < float(capsys.readouterr().out) < 6


def test_the_corpus_is_asked_for_by_its_flag_and_found_in_a_run_directory(records):
    tape = Tape(Path("fleet.tape"))
    setup = setup_for(tape, script_of(tape), {"sequence_length": 8}, ["text.txt"], Path("run"))
    trainer = replace(setup.trainer, corpus_hash=setup.corpus.info.hash)
    run = replace(setup.run, trainer_json=trainer.to_json())
    records[0].term.settings_json = json.dumps(asdict(run))
    write("moved.tape", records)
    Path("run/other.txt").write_text("everybody waits. " * 200)
    assert "its text with --data" in refused("replay moved.tape --data run/other.txt")
    assert "replayed 1 rounds" in said("replay moved.tape --data run --until 1")


def test_a_tape_without_the_end_of_its_run_is_not_taken_for_all_of_it(records):
    assert "warning" not in said("tape verify fleet.tape")
    del records[1:]
    records[0].term.synthetic = False
    stop, later = TapeRecord(note=TapeNote(kind="stop")), TapeRecord(term=records[0].term)
    later.term.term += 1
    for more, is_open in (([], True), ([stop], False), ([stop, later], True)):
        write("real.tape", records + more)
        for command in ("tape verify", "replay"):
            text = CliRunner().invoke(diloco, f"{command} real.tape").output
            assert mentions(text, "without the end") is is_open


def test_files_that_are_not_one_whole_tape_get_advice_that_fits():
    shutil.copy("fleet.tape", "copy.tape")
    assert mentions(refused("tape stats ."), "copy.tape", "fleet.tape", "copies")
    assert "give a run directory" in refused("tape verify text.txt")
    Path("copy.tape").write_bytes(Path("fleet.tape").read_bytes()[:-1])
    assert "simulate it again" in refused("replay copy.tape")


def test_a_later_term_alone_lacks_the_seed(records):
    records[0].term.versions[1].global_step = 1
    write("later.tape", records)
    assert "fragment 0 of the seed" in refused("tape verify later.tape")


def test_a_store_of_another_user_is_named(monkeypatch):
    def deny(path, **_):
        raise PermissionError(errno.EACCES, "denied", str(path))

    said("tape --help")
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", deny)
        patch.setattr(os, "stat", deny)
        text = refused("tape verify store/tape")
    assert "you may not read store/tape" in text


def test_show_reports_no_match_and_summarizes_long_records():
    assert "no record matches" in said("tape show fleet.tape --learner 1")
    assert "at 0 applies 12 updates" in said("tape show fleet.tape --kind trace")


def test_invalid_tape_path_is_refused_before_the_simulation(records, monkeypatch):
    monkeypatch.setattr("diloco_fleet.commands.simulate.simulate", None)
    records[0].term.synthetic = False
    write("real.tape", records)
    assert "a real run" in refused("simulate --tape real.tape")
    assert "names the file" in refused("simulate --tape full")
    assert mentions(refused("simulate --tape nowhere/x.tape"), "nowhere", "writable")


def test_a_link_without_its_unit_is_pointed_out():
    assert "--link (100 bit/s)" in said(f"{SIMULATE} --link 100")
    assert "no round was merged" in said(f"{SIMULATE} --link 100Mbit")
    assert "--link 100 bit/s" in said("plan -M 2 --duration 1min --link 100")
