"""A learner's state of format 2, which an island writes, has versions but no published copies."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from learner_client import Learner, UsageError
from learner_client.checkpoint.saved_state import saved_state_from
from tests.support.learner import island_cases as cases
from tests.support.learner.published_kit import synchronizer

STATE = Path(__file__).with_name("island-state-2") / "state.safetensors"


def test_the_recorded_state_opens_and_is_written_again_as_it_was():
    recorded = load_file(STATE)
    saved = saved_state_from(recorded)
    assert (saved.local_step, saved.counters.totals.num_tokens, saved.copies) == (3, 24, {})
    assert [x.global_step for x in saved.versions.values()] == [3, 1, 2]
    torch.testing.assert_close(saved.to_dict(), recorded, rtol=0, atol=0)


def test_a_state_without_digests_is_refused():
    with pytest.raises(UsageError):
        saved_state_from({k: x for k, x in load_file(STATE).items() if k != "digests"})


def test_a_state_without_its_copies_keeps_the_local_progress_and_gets_the_copies_back():
    model = cases.plain_model()
    with synchronizer(quorum=2) as fleet:  # Nothing is merged, so the seed stays published.
        with Learner(model, learner_id="a", address=fleet.address) as learner:
            model[1].weight.data += 1
            learner.step(num_tokens=8)
            whole, trained = learner.state_dict(), model[1].weight.clone()
        saved = saved_state_from(whole)
        saved.copies.clear()
        learner = Learner(model, learner_id="a", address=fleet.address)
        learner.load_state_dict(saved.to_dict())
        with learner:
            assert torch.equal(model[1].weight, trained)
            torch.testing.assert_close(learner.state_dict(), whole, rtol=0, atol=0)
