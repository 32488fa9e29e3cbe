"""The fields of a WatchRequest select one operation."""

import pytest

from decoupled_diloco.compat.wire import EMPTY_FETCH
from decoupled_diloco.v1.synchronizer_pb2 import WatchRequest
from synchronizer_server.compat import watch


@pytest.mark.parametrize(
    ("fields", "operation"),
    [
        ({}, watch.PayloadFetch),
        ({"fetch": None}, watch.Subscription),
        ({"range": {}}, watch.RangeFetch),
        ({"asks_for_stripes": True}, watch.StripeQuery),
        ({"stripe": 1}, watch.Stripe),
        ({"reader_id": 1}, watch.CutLoan),
        ({"asks_for_seed": True}, watch.SeedQuery),
        # A role that may only use stripes must not reach the model by adding a field.
        ({"stripe": 1, "range": {}}, watch.Stripe),
        ({"asks_for_stripes": True, "range": {}, "reader_id": 1}, watch.StripeQuery),
    ],
)
def test_fields_select_the_operation(fields, operation):
    request = WatchRequest(**{"fetch": EMPTY_FETCH} | fields)
    assert type(watch.decode_watch(request, lends_cuts=True)) is operation


def test_a_hub_without_cuts_sees_an_empty_fetch():
    request = WatchRequest(fetch=EMPTY_FETCH, reader_id=1)
    assert watch.decode_watch(request, lends_cuts=False) == watch.PayloadFetch(EMPTY_FETCH)
