"""A command or a stop waits on while the work that it needs advances."""

import itertools
import signal
from types import SimpleNamespace

import pytest

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin import operator_client
from diloco_fleet.local import supervisor


@pytest.mark.parametrize(("timeout_s", "ends_at"), [(None, 2600), (600.0, 600)])
def test_snapshot_waits_while_files_are_written_unless_it_has_a_timeout(
    monkeypatch, timeout_s, ends_at
):
    polls = []
    clock = SimpleNamespace(monotonic=lambda: 100.0 * len(polls), sleep=polls.append)
    monkeypatch.setattr(operator_client, "time", clock)

    def status():
        pending = {"pending": "1.5", "num_files_copied": min(len(polls), 20)}
        return admin_pb2.GetStatusResponse(global_step=len(polls), snapshot=pending)

    with pytest.raises(DilocoError, match="did not complete"):
        operator_client.wait_for_snapshot(SimpleNamespace(status=status), "1.5", timeout_s, print)
    assert clock.monotonic() == ends_at


@pytest.mark.parametrize(("bytes_per_s", "killed_at"), [(10**8, 120), (10**5, 30)])
def test_process_is_killed_only_once_its_large_files_stand_still(bytes_per_s, killed_at):
    signals = []
    process = SimpleNamespace(name="shard-0", pid=1, ended=False, stop=signals.append)
    stage = supervisor.Stage(lambda: [process], supervisor.terminate_then_kill(30), show=print)
    for now in itertools.count():
        stage.count_bytes = lambda _, now=now: min(now, 90) * bytes_per_s
        stage(now)
        if signal.SIGKILL in signals:
            break
    assert now == killed_at
