"""A quarantined learner keeps training, logs it once and shows it in its status."""

import logging
import re

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2
from learner_client import State
from learner_client.core.retry import is_fatal
from tests.support.learner.learner_kit import NAME, make_learner, make_model, make_settings, train
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer


@pytest.mark.asyncio
async def test_quarantine_is_logged_once_shown_in_the_status_and_cleared(caplog):
    caplog.set_level(logging.INFO, logger="learner_client")
    service = ScriptedSynchronizer(make_settings())
    model = make_model()
    async with make_learner(service, model) as learner:
        learner.step(num_tokens=1)
        await until(lambda: service.steps)
        notice = synchronizer_pb2.Quarantine(reason="NON_FINITE was the last of 5", seconds=10.0)
        for _ in range(3):
            service.send_to(NAME, quarantine=notice)
        await until(lambda: learner.status.reason == "QUARANTINED")
        assert re.search(r"continues.*NON_FINITE.* 5\b", learner.status.detail)
        assert learner.status.online
        assert learner.status.state is State.TRAINING
        train(model)
        learner.step(num_tokens=1)
        await until(lambda: len(service.steps) == 2)
        service.send_to(NAME, quarantine=synchronizer_pb2.Quarantine())
        await until(lambda: not learner.status.reason)
        warnings = [r for r in caplog.records if "QUARANTINED" in r.getMessage()]
        assert len(warnings) == 1
        assert warnings[0].levelno == logging.WARNING


@pytest.mark.asyncio
async def test_a_join_after_the_first_names_the_run_so_that_a_lost_store_is_noticed():
    service = ScriptedSynchronizer(make_settings(run_id="amber"))
    async with make_learner(service, make_model()) as learner:
        learner.step(num_tokens=1)
        service.restart()
        await until(lambda: len(service.joins) == 2)
        first, again = service.joins
        assert (first.run_id, again.run_id) == ("", "amber")
        assert again.held


def test_a_learner_outlives_a_synchronizer_that_lost_its_store():
    assert not is_fatal(DilocoError(Reason.STORE_LOST, "empty"))
    assert is_fatal(DilocoError(Reason.RUN_MISMATCH, "another run"))
