"""A stop request ends a trainer that is starting, but not in the middle of an import."""

import pytest

from decoupled_diloco.errors import EXIT_TERMINATED
from learner_client.train.stopping import StopRequest


def test_a_request_that_is_held_back_exits_when_the_block_ends():
    stop, finished = StopRequest(), []

    def start():
        with stop.held_back():
            stop.ask()
            finished.append(True)

    with pytest.raises(SystemExit) as caught:
        start()
    assert (finished, caught.value.code) == ([True], EXIT_TERMINATED)


def test_a_request_after_the_block_exits_at_once():
    stop = StopRequest()
    with stop.held_back():
        pass
    with pytest.raises(SystemExit):
        stop.ask()
