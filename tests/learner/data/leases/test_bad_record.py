"""A script that raises on one leased record, against the real synchronizer."""

import asyncio
import contextlib

import pytest
import torch.distributed as dist

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.replay.decisions import replay_decisions
from diloco_fleet.report.data_ledger import compute_ledger
from diloco_fleet.report.records import parse_metrics
from learner_client.core.retry import is_own_failure
from synchronizer_server.tape.reader import Tape
from tests.support.learner.learner_kit import make_model, make_settings, train
from tests.support.messages import mentions
from tests.support.synchronizer.shard_kit import running


@pytest.mark.integration
@pytest.mark.asyncio
async def test_the_record_is_set_aside_with_a_warning_and_the_tape_replays(tmp_path):
    run = make_settings(num_learners=1, data_mode="leases", data_length=10**6, data_lease_length=32)
    journal, num_failures = tmp_path / "journal.jsonl", 0
    async with (
        running(tmp_path / "store", 1, run, journal=journal, tape="full") as replica,
        asyncio.timeout(120),
    ):
        warnings = replica.engine.warnings
        while not warnings.counts[Reason.DATA_SET_ASIDE]:
            with contextlib.suppress(UnicodeError):
                async with replica.learner(model := make_model(), "a") as learner:
                    while not warnings.counts[Reason.DATA_SET_ASIDE]:
                        if (samples := learner.data.take(4)) is not None:
                            if (0, 41) in samples:
                                num_failures += 1
                                raise UnicodeError("record 41 cannot be decoded")
                            train(model, 0.01)
                            learner.step(num_tokens=4)
                        await asyncio.sleep(0.002)
        (warning,) = (x for x in warnings.to_messages() if x.reason == "DATA_SET_ASIDE")
    assert 3 <= num_failures < 10
    assert mentions(warning.message, "positions 41 to 41", "epoch 0")
    rounds = parse_metrics({"synchronizer": journal.read_text()}).rounds
    ledger = compute_ledger(x.data for x in rounds)
    assert ledger.set_aside == ((0, 41, 42),)
    assert (ledger.twice, ledger.skipped, ledger.unlisted) == (0, 0, 0)
    assert replay_decisions(Tape(tmp_path / "store/tape")).num_rounds == len(rounds)


@pytest.mark.parametrize(
    "error",
    [
        None,
        KeyboardInterrupt(),
        SystemExit(1),
        DilocoError(Reason.UNAVAILABLE, "a rank has died"),
        RuntimeError("[/gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.2]:80"),
        RuntimeError("DataLoader worker (pid 7) is killed by signal: Terminated. "),
        dist.DistBackendError("NCCL communicator was aborted on rank 0"),
    ],
)
def test_the_errors_of_a_preemption_are_not_blamed_on_the_data(error):
    assert not is_own_failure(error)
