"""The harness with which benchmarks and tests start and await processes."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import click
import pytest

from benchmarks.harness.polling import WaitError, until, wait_for
from benchmarks.harness.process_set import ProcessSet


@pytest.fixture
def fleet(tmp_path):
    with ExitStack() as stack:
        yield ProcessSet(stack, tmp_path)


@pytest.fixture
def shell(fleet):
    """Starts a script whose ``$0`` is its file of answers."""
    return lambda script, **variables: fleet.start(
        "a", ["sh", "-c", script, fleet.answers_of("a")], **variables
    )


def test_variables_are_set_and_removed(shell, monkeypatch):
    monkeypatch.setenv("OLD", "old")
    process = shell('echo "$NEW ${OLD-unset}"; exit 3', NEW="a b", OLD=None)
    assert process.wait() == process.stop() == process.kill() == 3
    assert process.output() == "a b unset\n"
    assert process.peak_bytes > 0


def test_an_unfinished_answer_is_read_once_it_is_complete(fleet, shell):
    process = shell(r"""read x; printf '[1]\n[2,' >>"$0"; read x; echo "$x]" >>"$0"; read x""")
    assert process.answers() == []
    assert fleet.ask([process]) == [[1]]
    assert fleet.ask([process], "3") == [[2, 3]]


def test_a_timeout_is_an_error_and_stop_terminates(shell):
    process = shell("read x")
    with pytest.raises(WaitError, match="timed out"):
        process.wait(timeout_s=0)
    assert process.stop() == -signal.SIGTERM


def test_an_exit_fails_waits_with_the_output_unless_it_was_ordered(fleet, shell):
    process = shell("echo broken; exit 3")
    for wait in (lambda: fleet.wait_until(lambda: False), fleet.check, process.finish):
        with pytest.raises(click.ClickException, match=r"a\.log \(exit code 3\): broken"):
            wait()
    fleet.kill("a")
    assert fleet.wait_until(iter([None, 7]).__next__) == 7


def test_a_process_dies_with_its_parent(shell):
    def start():
        process = shell("echo started; read x")
        process.wait_until(process.output)
        return process

    with ThreadPoolExecutor() as parent:
        process = parent.submit(start).result()
    assert wait_for(process.poll) == -signal.SIGKILL


@pytest.mark.asyncio
async def test_until_awaits_a_coroutine_instead_of_taking_it_for_true():
    async def never():
        return False

    with pytest.raises(TimeoutError, match="a miracle"):
        await until(never, "a miracle", timeout_s=0)
