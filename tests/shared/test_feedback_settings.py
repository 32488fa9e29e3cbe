"""The decay of error feedback is validated, and reaches only learners that can apply it."""

import pytest

from decoupled_diloco.errors import UsageError
from decoupled_diloco.rpc.settings_proto import settings_from_proto, settings_to_proto
from tests.support.run_settings import paper_settings


@pytest.mark.parametrize("decay", [0.0, 0.5, 1.0])
def test_a_released_learner_uses_feedback_only_without_a_decay(decay):
    message = settings_to_proto(paper_settings(error_feedback=True, error_feedback_decay=decay))
    served = settings_from_proto(message)
    assert (served.error_feedback, served.error_feedback_decay) == (True, decay)
    assert message.error_feedback == (decay == 1)


@pytest.mark.parametrize("decay", [-0.1, 1.1, float("nan")])
def test_a_decay_outside_its_range_is_refused(decay):
    with pytest.raises(UsageError, match=r"between 0\.0 and 1\.0"):
        paper_settings(error_feedback=True, error_feedback_decay=decay)


def test_a_decay_without_feedback_is_refused():
    with pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*_decay.*0\.5.*error_feedback\b"):
        paper_settings(error_feedback_decay=0.5)
