"""An admin service on loopback that gives fixed answers and records the requests."""

from collections.abc import Iterator
from concurrent import futures
from contextlib import contextmanager
from typing import Any

import grpc

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import server_options, to_status
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import admin_pb2_grpc, types_pb2


def refuse(context: grpc.ServicerContext, error: DilocoError) -> None:
    context.abort_with_status(to_status(error))


VERSION = types_pb2.Version(term=2, global_step=17, digest=b"\xab" * 32)


class Admin(admin_pb2_grpc.AdminServiceServicer):
    """A fleet of two live learners, one of them left out."""

    def __init__(self, role: str = "") -> None:
        self.role = role
        self.quorum = 1
        self.asked: list[Any] = []
        self.slow = 0
        self.waits: list[list[pb.Wait]] = []
        self.snapshots: list[pb.SnapshotStatus] = []

    def GetStatus(self, request: Any, context: Any) -> pb.GetStatusResponse:  # noqa: N802
        learners = [
            pb.LearnerStatus(learner_id="a", state="live"),
            pb.LearnerStatus(learner_id="b", state="live"),
            pb.LearnerStatus(learner_id="c", state="live", quarantine="NON_FINITE"),
            pb.LearnerStatus(learner_id="d", state="gone"),
        ]
        return pb.GetStatusResponse(
            role=self.role, quorum=self.quorum, learners=learners,
            waits=self.waits.pop(0) if self.waits else (),
            snapshot=self.snapshots.pop(0) if self.snapshots else None,
        )  # fmt: skip

    def SetQuorum(self, request: Any, context: Any) -> pb.SetQuorumResponse:  # noqa: N802
        self.asked.append(request)
        self.quorum = request.quorum
        return pb.SetQuorumResponse(quorum=self.quorum)

    def DrainLearner(self, request: Any, context: Any) -> pb.DrainLearnerResponse:  # noqa: N802
        self.asked.append(request)
        if request.learner_id == "e":
            return pb.DrainLearnerResponse(already_drained=True)
        if request.learner_id == "d":
            return pb.DrainLearnerResponse(retired=True)
        if request.learner_id != "a":
            refuse(context, DilocoError(Reason.UNKNOWN_LEARNER, "no learner 'z'; learners are a"))
        return pb.DrainLearnerResponse()

    def RollBackFragment(  # noqa: N802
        self, request: Any, context: Any
    ) -> pb.RollBackFragmentResponse:
        self.asked.append(request)
        if request.fragment == 99:
            refuse(context, DilocoError(Reason.UNKNOWN_FRAGMENT, "there is no fragment 99"))
        if request.fragment == 9:
            refuse(context, DilocoError(Reason.STALE_BASE, "nothing older is retained"))
        if self.slow:
            self.slow -= 1
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "")
        return pb.RollBackFragmentResponse(version=VERSION)

    def TakeSnapshot(self, request: Any, context: Any) -> pb.TakeSnapshotResponse:  # noqa: N802
        self.asked.append(request)
        if self.slow:
            self.slow -= 1
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "")
        return pb.TakeSnapshotResponse(snapshot_id="2.17")


@contextmanager
def served(servicer: Admin) -> Iterator[str]:
    """Serves the admin service; yields the address."""
    pool = futures.ThreadPoolExecutor(max_workers=2)
    server = grpc.server(pool, options=server_options())
    admin_pb2_grpc.add_AdminServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()
