"""An operator's request runs once, even if its caller disconnects."""

import asyncio

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1.admin_pb2 import SetQuorumRequest
from synchronizer_server.leader.operators import IdempotentRequests

pytestmark = pytest.mark.asyncio


async def settle() -> None:
    """Runs every task that is ready."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_request_that_failed_after_a_disconnect_can_be_retried() -> None:
    once, may_end, tries = IdempotentRequests(), asyncio.Event(), 0

    async def work(_) -> pb.SetQuorumResponse:
        nonlocal tries
        tries += 1
        await may_end.wait()
        if tries == 1:
            raise DilocoError(Reason.UNAVAILABLE, "not now")
        return pb.SetQuorumResponse(quorum=2)

    asking = asyncio.ensure_future(once.do(work, SetQuorumRequest(request_id="a")))
    await settle()
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    may_end.set()
    await settle()
    assert (await once.do(work, SetQuorumRequest(request_id="a"))).quorum == 2
    assert (await once.do(work, SetQuorumRequest(request_id="a"))).quorum == 2
    assert tries == 2


async def test_waiters_share_one_failure_and_do_not_affect_a_retry() -> None:
    once, ends = IdempotentRequests(), [asyncio.Event(), asyncio.Event()]
    tries = 0

    async def work(_) -> pb.SetQuorumResponse:
        nonlocal tries
        tries += 1
        number = tries
        await ends[number - 1].wait()
        if number == 1:
            raise DilocoError(Reason.UNAVAILABLE, "not now")
        return pb.SetQuorumResponse(quorum=number)

    async def ask() -> pb.SetQuorumResponse:
        try:
            return await once.do(work, SetQuorumRequest(request_id="a"))
        except DilocoError:
            return await once.do(work, SetQuorumRequest(request_id="a"))

    asking = [asyncio.ensure_future(ask()) for _ in range(3)]
    await settle()
    ends[0].set()
    await settle()
    ends[1].set()
    assert [(await x).quorum for x in asking] == [2, 2, 2]
    assert tries == 2, "the second attempt is one of all"
