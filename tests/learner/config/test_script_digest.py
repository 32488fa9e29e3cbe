"""The digest of a script follows its code and settings, and not its place or its learner."""

import subprocess
import sys

import pytest

from learner_client.config.script_digest import script_digest

FILES = {
    "train.py": "import model.net\n"
    "from learner_client.config.script_digest import script_digest\n"
    "print(script_digest(['a-0', 'a-1']))\n",
    "model/net.py": "WIDTH = 8\n",
    "settings.yaml": "rate: 1\n",
    "unused.py": "",
}


@pytest.mark.integration
def test_the_digest_changes_with_all_that_the_script_uses(tmp_path):
    def digest(name, changed="", *arguments):
        (tmp_path / name / "model").mkdir(parents=True)
        for file, text in FILES.items():
            (tmp_path / name / file).write_text(text + "# changed\n" * (file == changed))
        command = [sys.executable, "train.py", "--config=settings.yaml", *arguments]
        return subprocess.check_output(command, cwd=tmp_path / name, timeout=60)

    first = digest("first", "", "--out=a-0")
    assert digest("moved", "unused.py", "--out=a-1") == first
    assert digest("argument", "", "--out=a-0", "--fast") != first
    for number, file in enumerate(("train.py", "model/net.py", "settings.yaml")):
        assert digest(str(number), file, "--out=a-0") != first


@pytest.mark.parametrize("ids", ["ab", "01"])
def test_a_short_id_is_not_taken_out_of_other_words(monkeypatch, ids):
    def digest(learner_id, rate="0.01"):
        arguments = ["--batch=16", f"--rate={rate}", "--decay=0.1", f"--log=site_{learner_id}.txt"]
        monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
        return script_digest([learner_id])

    first, second = ids
    assert digest(first) == digest(second) != digest(first, rate="0.001")
