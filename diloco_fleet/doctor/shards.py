"""Checks the shards of the leader and the standbys, and this machine's route to each."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse, ShardStatus
from diloco_fleet.doctor.client import Client
from diloco_fleet.doctor.contact import Leader, explain
from diloco_fleet.doctor.findings import Check, Finding
from diloco_fleet.view.learner_table import size
from diloco_fleet.view.live import is_failing, shard_text
from synchronizer_server.capacity import costs

_MOST_AT_ONCE: Final = 32
_RELAYED: Final = "until then its traffic goes through the leader"


@dataclass(frozen=True, slots=True)
class _Target:
    """A process that learners send to.

    Attributes:
        name: how the report names it.
        address: its advertised address.
        status: its synchronizer's view of it; None if these credentials may not read that.
    """

    name: str
    address: str
    status: ShardStatus | None = None


def check_shards(leader: Leader, status: GetStatusResponse, run: RunSettings) -> list[Finding]:
    """Returns one finding per shard. None is a failure, because a learner can join regardless.

    Args:
        leader: the leader.
        status: its status; empty if these credentials may not read it.
        run: settings of the run.
    """
    targets = list(_targets("the leader", status)) or [
        _Target(f"shard {number} of the leader", address)
        for number, address in enumerate(leader.run.shard_addresses)
    ]
    if not targets:
        return [Finding(Check.SHARDS, "none; the synchronizer holds the model itself")]
    for standby in leader.standbys:
        with suppress(DilocoError):
            targets += _targets(f"standby {standby.address}", standby.status())
    with ThreadPoolExecutor(_MOST_AT_ONCE) as pool:
        return list(pool.map(partial(_check, leader.client.security, run), targets))


def _targets(whose: str, status: GetStatusResponse) -> Iterator[_Target]:
    for number, shard in enumerate(status.shards):
        yield _Target(f"shard {number} of {whose}", shard.info.advertise or shard.address, shard)


def _check(security: Security, run: RunSettings, target: _Target) -> Finding:
    shard = target.status
    name = target.name
    values: dict[str, float | str] = {"address": target.address}
    if shard is not None and is_failing(shard):
        found = Finding(Check.SHARDS, f"{name} at {shard.address}: {shard_text(shard)}", values)
        return found.warn("start or repair it; that synchronizer cannot merge without it")
    if problem := _route_problem(Client(parse_address(target.address), security)):
        found = Finding(Check.SHARDS, f"{name}: {problem.detail}", values)
        return found.warn(f"{problem.remedy}; {_RELAYED}")
    detail = f"{name} answers at {target.address}"
    if shard is None:
        return Finding(Check.SHARDS, detail, values)
    found = Finding(Check.SHARDS, f"{detail}: {shard_text(shard)}", values)
    try:
        usual = round(costs.PROCESS_BYTES + costs.memory_bytes(run) * shard.num_parameters)
    except MissingOptimizerError:  # Only the hub needs its package, which knows the size.
        return found
    if 0 < shard.info.memory_limit_bytes < usual:
        return found.warn(f"it usually needs {size(usual)}: give it more, or use more shards")
    return found


def _route_problem(client: Client) -> Finding | None:
    """Returns why this machine does not reach the process; None if it does."""
    try:
        if client.pings().answer.is_shard:
            return None
    except DilocoError as error:
        return explain(client, error, expected="a shard")
    found = Finding(Check.SHARDS, f"{client.address} answers, but not as a shard")
    return found.warn("correct that shard's --advertise")
