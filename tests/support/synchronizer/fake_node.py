"""What the status page and the metrics read of a `Node`, without a process behind it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace

from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse
from synchronizer_server.leader.engine import Engine
from synchronizer_server.rpc.refusals import Refusals


@dataclass(kw_only=True)
class FakeNode:
    """It has an election only if ``lease_store_answers`` returns something."""

    status: Callable[[], GetStatusResponse] = GetStatusResponse
    engine: Callable[[], Engine | None] = lambda: None
    lease_store_answers: Callable[[], bool | None] = lambda: None
    why_not_ready: Callable[[], str] = lambda: ""
    leader_page_port: Callable[[], int] = lambda: 0
    refusals: Refusals = field(default_factory=Refusals)

    @property
    def board(self) -> SimpleNamespace:
        engine = self.engine()
        leading = None if engine is None else SimpleNamespace(engine=engine)
        return SimpleNamespace(status=self.status, leading=leading)

    @property
    def election(self) -> SimpleNamespace | None:
        answers = self.lease_store_answers()
        leadership = SimpleNamespace(lease_store_answers=answers, leader_address=lambda: "")
        return None if answers is None else SimpleNamespace(leadership=leadership)

    @property
    def resources(self) -> SimpleNamespace:
        return SimpleNamespace(refusals=self.refusals, security=PLAINTEXT, store_hang=lambda: "")
