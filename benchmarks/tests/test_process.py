"""The launcher that all benchmarks share."""

from __future__ import annotations

import signal
from contextlib import ExitStack

import click
import pytest

from benchmarks.harness.process import Process, ask, wait_for


@pytest.fixture
def shell(tmp_path):
    """Starts a script whose ``$0`` is its file of answers."""
    with ExitStack() as stack:
        yield lambda script, **variables: Process(
            stack, ["sh", "-c", script, str(tmp_path / "a.jsonl")], tmp_path / "a", variables
        )


def test_variables_are_set_and_removed(shell, monkeypatch):
    monkeypatch.setenv("OLD", "old")
    process = shell('echo "$NEW ${OLD-unset}"; exit 3', NEW="a b", OLD=None)
    assert process.wait() == process.stop() == process.kill() == 3
    assert process.output() == "a b unset\n"
    assert process.peak_bytes > 0


def test_an_unfinished_answer_is_read_once_it_is_complete(shell):
    process = shell(r"""read x; printf '[1]\n[2,' >>"$0"; read x; echo "$x]" >>"$0"; read x""")
    assert process.answers() == []
    assert ask([process], [process]) == [[1]]
    assert ask([process], [process], "3") == [[2, 3]]


def test_stop_terminates_and_a_timeout_kills(shell):
    assert shell("read x").stop() == -signal.SIGTERM
    assert shell("read x").wait(timeout_s=0) == -signal.SIGKILL


def test_a_wait_fails_with_the_output_of_a_process_that_ended(shell):
    with pytest.raises(click.ClickException, match=r"a\.log: broken"):
        wait_for(lambda: False, [shell("echo broken")])
