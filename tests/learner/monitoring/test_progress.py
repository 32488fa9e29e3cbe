"""A site prints its progress, unless its script decides about logging."""

import logging
from types import SimpleNamespace

from decoupled_diloco.values.endings import RunProgress
from learner_client import Learner
from learner_client.monitoring.progress import ProgressLines
from tests.support.learner.learner_kit import make_model
from tests.support.learner.served_synchronizer import served


def train():
    """Takes 45 s of steps with 1,000 tokens. Four take 0.5 s each, and the fifth takes 3 s.

    The losses are noisy, and the mean of those five is 2.34567.
    """
    lines, now = ProgressLines(), 0.0
    exchange = SimpleNamespace(
        counts=SimpleNamespace(num_tokens=0, loss=2.34567),
        run_progress=RunProgress(200, 800),
        connection=SimpleNamespace(online=True),
    )
    lines.start(now)
    for step_s in [0.5, 0.5, 0.5, 0.5, 3.0] * 9:
        now += step_s
        exchange.counts.num_tokens += 1000
        exchange.counts.loss = 2.34567 + (4 if step_s > 1 else -1)
        exchange.connection.online = now < 20
        lines.on_step(exchange, now)
    lines._spool.close(timeout_s=60)


def test_lines_go_to_standard_error_and_count_the_time_of_pauses(monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])
    train()
    line = "diloco: global step 200 (25%) | loss 2.346 | tokens/s 1,000"
    assert capsys.readouterr() == ("", f"{line}\n{line} | offline\n")


def test_the_level_of_the_logger_silences_them(monkeypatch, caplog, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])
    with caplog.at_level(logging.WARNING, "learner_client"):
        train()
    assert capsys.readouterr() == ("", "")


def test_a_learner_of_a_fleet_logs_them(monkeypatch, caplog):
    monkeypatch.setattr("learner_client.monitoring.progress._FIRST_AFTER_S", 0.0)
    with caplog.at_level(logging.INFO), served() as running:
        with Learner(make_model(), address=running.address, learner_id="a") as learner:
            learner.step(num_tokens=8, loss=1.5)
        learner._session._progress_lines._spool.close(timeout_s=60)
    assert "diloco: global step 0 | loss 1.5 | tokens/s" in caplog.text


def test_a_script_that_configures_logging_gets_them_there(caplog, capsys):
    with caplog.at_level(logging.INFO):
        train()
    assert len(caplog.messages) == 2
    assert capsys.readouterr() == ("", "")
