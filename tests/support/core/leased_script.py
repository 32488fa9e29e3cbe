"""Drives a scripted core whose learners lease their data."""

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import DataLease
from synchronizer_server.core.state import Restored
from tests.support.core.leases_kit import WISHES
from tests.support.core.script import Script, only, settings

TIMEOUT_S = 5.0


def leased(**changes: object) -> Script:
    return Script(
        settings(
            data_mode="leases", data_length=100, data_lease_length=10,
            heartbeat_timeout_s=TIMEOUT_S, **changes,
        )
    )  # fmt: skip


def lease(s: Script, name: str, request: str = "1") -> DataLease:
    effects = s.feed(
        ev.DataRequested(
            learner_id=name, incarnation=s.lives[name], request_id=request, wishes=WISHES
        )
    )
    (grant,) = only(effects, ef.GrantData)
    assert grant.lease is not None
    return grant.lease


def trained(s: Script, name: str, held: DataLease, position: int) -> list[ef.Effect]:
    s.steps[name] = s.steps.get(name, 0) + 1
    return s.feed(
        ev.StepReported(
            learner_id=name, incarnation=s.lives[name], local_step=s.steps[name], num_steps=1,
            num_tokens=64, data_lease_id=held.lease_id, data_position=position,
        )
    )  # fmt: skip


def restored(s: Script, **changes: object) -> Restored:
    """Returns a restored state in which ``a`` has a lease and ``b`` has none."""
    data_leases = s.core.state.data
    values: dict[str, object] = {
        "global_step": 0, "versions": s.seed_versions(), "incarnations": dict(s.lives),
        "shards": {"a": 0, "b": 1}, "local_steps": {}, "tokens_merged": {}, "quorum": 1,
        "data": data_leases.record,
    }  # fmt: skip
    return Restored(**(values | changes))  # type: ignore[arg-type]


def with_a_lease() -> Script:
    s = leased()
    s.up("a", "b")
    s.seed("b")
    lease(s, "a")
    return s
