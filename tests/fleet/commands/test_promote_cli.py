"""``diloco promote``: choice of the standby, preview and refusals."""

import re
from contextlib import ExitStack
from typing import Any

import grpc
import pytest

from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from tests.support.fleet.command_line import diloco
from tests.support.fleet.fake_admin import Admin, refuse, served
from tests.support.messages import mentions


class Standby(Admin):
    """A synchronizer that accepts or refuses a forced promotion."""

    def __init__(self, role: str = "following", refusal: DilocoError | None = None) -> None:
        super().__init__(role)
        self.refusal = refusal

    def Promote(self, request: Any, context: Any) -> pb.PromoteResponse:  # noqa: N802
        self.asked.append(request)
        if self.refusal is not None:
            refuse(context, self.refusal)
        if self.slow and not request.preview:
            self.slow -= 1
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "")
        claim = None if request.preview else types_pb2.LeadershipClaim(term=1_000_123)
        return pb.PromoteResponse(
            claim=claim, record_term=2, global_step=17, in_sync=False, silent_seconds=41.6,
            tokens_merged={"dc-b-0": 12345, "dc-a-0": 7},
        )  # fmt: skip


def test_promote_previews_the_loss_before_promoting() -> None:
    standby = Standby()
    with served(standby) as address:
        shown = diloco("promote", "--lost-hub", "--address", address)
        assert shown.exit_code == EXIT_USAGE, "there is no terminal to confirm in"
        assert [x.preview for x in standby.asked] == [True]
        assert mentions(shown.output, "step 17", "term 2", "lacks", "NOT in sync")
        assert "42 s ago" in shown.output
        assert "dc-a-0 7, dc-b-0 12,345" in shown.output
        assert re.search(r"every round.*after.*step 17", shown.output)
        standby.slow = 1
        done = diloco("promote", "--lost-hub", "--yes", "--address", address)
    assert done.exit_code == 0, done.output
    assert mentions(done.output, "leads", "term 1000123", "step 17")
    asked = [x for x in standby.asked if not x.preview]
    assert all(x.lost_hub for x in asked)
    assert len({x.request_id for x in asked}) == 1, "asked again, it is the same request"
    assert len(asked) == 2


def test_promote_without_lost_hub_sends_no_request() -> None:
    standby = Standby()
    with served(standby) as address:
        shown = diloco("promote", "--yes", "--address", address)
    assert shown.exit_code == EXIT_USAGE
    assert "--lost-hub" in shown.output
    assert not standby.asked


def test_a_refusal_is_passed_on() -> None:
    with served(Standby(refusal=DilocoError(Reason.STORE_LOST, "no complete cut"))) as address:
        shown = diloco("promote", "--lost-hub", "--yes", "--address", address)
    assert shown.exit_code == DilocoError(Reason.STORE_LOST, "").exit_code
    assert "STORE_LOST: no complete cut" in shown.output


@pytest.mark.parametrize(
    ("roles", "why"),
    [
        (("leading", "following"), "HUB_ANSWERS"),
        (("following", "following"), "several standbys answer"),
        (("following",), ""),
    ],
)
def test_promote_picks_the_only_standby_that_answers(roles: tuple[str, ...], why: str) -> None:
    standbys = [Standby(role) for role in roles]
    with ExitStack() as stack:
        addresses = [stack.enter_context(served(x)) for x in standbys]
        named = ",".join(("127.0.0.1:1", *addresses))
        done = diloco("promote", "--lost-hub", "--yes", "--address", named)
    assert (done.exit_code == 0) is not bool(why), done.output
    assert why in done.output
    assert any(x.asked for x in standbys) is not bool(why)
