"""A script on a thread of another program, such as a Ray worker, stops without its process."""

import copy
import threading
from unittest import mock

import pytest

from decoupled_diloco.errors import Reason, UsageError
from learner_client.services import termination


@pytest.mark.parametrize("ends_in_time", [True, False])
def test_the_process_is_terminated_only_if_the_script_outlasts_the_timeout(ends_in_time):
    is_draining, end_process = threading.Event(), mock.Mock()
    stopping = termination.Termination(drain=is_draining.set)
    stopping.timeout_s = 300 if ends_in_time else 0.01
    request = threading.Thread(target=termination._terminate, args=((stopping,),))
    fresh = {"_hosted_scripts": [], "_handlers": [], "_end_process": end_process}
    with mock.patch.multiple(termination, **fresh):
        with termination.hosted():
            request.start()
            is_draining.wait()
            if not ends_in_time:
                request.join()
        request.join()
    assert end_process.called != ends_in_time


def test_an_error_can_be_rebuilt_in_another_process():
    error = UsageError(Reason.CONFIG_INVALID, "too small", size=0)
    again = copy.deepcopy(error)  # It uses the protocol by which Ray sends errors.
    assert (type(again), str(again), vars(again)) == (UsageError, str(error), vars(error))
