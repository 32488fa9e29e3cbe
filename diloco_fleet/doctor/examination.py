"""Runs all checks in order, passing earlier results to later checks."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco import open_files
from decoupled_diloco.codecs import AUTO_CODECS, codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.machine import free_memory
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Role
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse, ShardStatus
from diloco_fleet.doctor import contact, machine
from diloco_fleet.doctor.contact import Client, Leader, Pings, explain
from diloco_fleet.doctor.findings import Check, Finding, failed, skipped
from diloco_fleet.view.learner_table import size
from diloco_fleet.view.live import is_failing, shard_text
from synchronizer_server.capacity import costs

MOST_SKEW_S: Final = 2.0
_TRIPS_PER_ROUND: Final = 2
"""Report up and pull down, push up and update down."""

_MOST_AT_ONCE: Final = 32

_Target = tuple[str, str, ShardStatus | None]
"""A shard's name, its advertised address, and its synchronizer's view of it if that is readable."""


def check_shards(leader: Leader, status: GetStatusResponse, run: RunSettings) -> list[Finding]:
    """Returns one finding per shard. None is a failure, because a learner can join regardless.

    The leader's ``status`` is empty if these credentials may not read it.
    """
    targets = list(_targets("the leader", status)) or [
        (f"shard {number} of the leader", address, None)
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
        yield f"shard {number} of {whose}", shard.info.advertise or shard.address, shard


def _check(security: Security, run: RunSettings, target: _Target) -> Finding:
    name, address, shard = target
    values: dict[str, float | str] = {"address": address}
    if shard is not None and is_failing(shard):
        found = Finding(Check.SHARDS, f"{name} at {shard.address}: {shard_text(shard)}", values)
        return found.warn("start or repair it; that synchronizer cannot merge without it")
    if problem := _route_problem(Client(parse_address(address), security)):
        found = Finding(Check.SHARDS, f"{name}: {problem.detail}", values)
        return found.warn(f"{problem.remedy}; until then its traffic goes through the leader")
    detail = f"{name} answers at {address}"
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


@dataclass(slots=True, kw_only=True)
class Examination:
    """One run of the checks, for the process that will run on this machine.

    Attributes:
        addresses: addresses of the synchronizers.
        security: loads its credentials. An error becomes a finding.
        run_dir: holds ``data/`` and receives the process's output.
        role: LEARNER, RELAY, or SYNCHRONIZER, which is also the role of a shard.
        footprint: gives its memory and disk needs from the run's settings and number of shards.
        model: ``MODULE:FUNCTION`` that builds its model; None for the shipped trainer's model.
        embedding_names: as passed to `Learner`; empty for the default.
        step_s: duration of an inner step; None uses the fleet's.
        probe_s: duration of the bandwidth test in each direction; 0 skips it.
        run: the fleet's settings, once they are known.
        layout: the fleet's if known, else that of the process.
        num_shards: the leader's shards; 1 if it has none or is not known.
    """

    addresses: tuple[str, ...]
    security: Callable[[], Security]
    run_dir: Path
    role: Role
    footprint: Callable[[RunSettings, int], machine.Footprint]
    model: str | None
    embedding_names: tuple[str, ...]
    step_s: float | None
    probe_s: float
    run: RunSettings = field(default_factory=RunSettings)
    layout: Layout | None = None
    num_shards: int = 1

    def findings(self) -> list[Finding]:
        """Returns at least one finding of every check, in their order."""
        found = [*self._of_fleet(), *self._of_machine()]
        found += [skipped(x, "see the failure") for x in set(Check) - {x.check for x in found}]
        return [x for check in Check for x in found if x.check is check]

    def _of_machine(self) -> Iterator[Finding]:
        footprint = self.footprint(self.run, self.num_shards)
        num_parameters = self.layout.num_parameters if self.layout else 0
        yield machine.check_memory(free_memory(), footprint, num_parameters)
        yield machine.check_disk(self.run_dir, footprint, num_parameters)
        limit = open_files.highest_limit()
        yield machine.check_open_files(limit, self.run, is_server=self.role.is_server)

    def _of_fleet(self) -> Iterator[Finding]:
        try:
            security = self.security()
        except DilocoError as error:
            yield failed(Check.TLS, error, "check --tls-cert, --tls-key, --tls-ca, --token-file")
            return
        leader, findings = contact.find_leader(self.addresses, security)
        yield from findings
        yield from contact.check_certificates(security, datetime.now(UTC))
        if leader is None:
            return
        try:
            self.run = settings_from_proto(leader.run.settings)
            if leader.run.tensors:
                self.layout = layout_in(self.run, tensors_from(leader.run.tensors))
        except DilocoError as error:
            found = Finding(Check.VERSIONS, f"the run is not understood here: {error.message}")
            yield found.fail(Reason.PROTOCOL_MISMATCH, "install the fleet's release")
            return
        status = GetStatusResponse()
        with suppress(DilocoError):
            status = leader.client.status()
        self.num_shards = len(leader.run.shard_addresses) or 1
        self.step_s = self.step_s or status.pace.step_seconds or None
        yield from check_shards(leader, status, self.run)
        yield from self._of_model(leader)
        yield from self._of_pings(leader)
        yield from (self._of_bandwidth(x, leader.client) for x in (Check.DOWNLOAD, Check.UPLOAD))

    def _of_model(self, leader: Leader) -> Iterator[Finding]:
        if self.role is not Role.LEARNER:
            yield from (skipped(x, "for learners only") for x in (Check.DATA, Check.LAYOUT))
            return
        # Imported late, because it imports torch, which a synchronizer's machine may lack.
        from diloco_fleet.doctor import model

        finding, shipped = model.check_data(self.run, self.run_dir / "data")
        yield finding
        if factory := partial(model.build_named, self.model) if self.model else shipped:
            finding, own = model.check_layout(factory, self.embedding_names, self.run, leader.run)
            self.layout = self.layout or own
            yield finding
        elif not self.run.trainer_json:
            yield skipped(Check.LAYOUT, "no model to compare", "give --model MODULE:FUNCTION")

    def _of_pings(self, leader: Leader) -> Iterator[Finding]:
        answer = None
        try:
            pings = leader.client.pings()
        except DilocoError as error:
            yield from (_unmeasured(x, error) for x in (Check.CLOCK, Check.ROUND_TRIP))
        else:
            answer = pings.answer
            yield check_clock(pings)
            yield check_round_trip(pings.round_trip_s, self.run, self.step_s)
        yield contact.check_protection(leader.client, answer.caller if answer else "", self.role)
        yield contact.check_versions(leader.run, answer)

    def _of_bandwidth(self, way: Check, client: Client) -> Finding:
        if not self.probe_s:
            return skipped(way, "--probe-seconds is 0")
        try:
            bytes_per_s = client.bytes_per_s(self.probe_s, up=way is Check.UPLOAD)
        except DilocoError as error:
            return _unmeasured(way, error)
        # The bandwidth requirement applies to a learner's link. A relay's carries as much.
        layout = None if self.role is Role.SYNCHRONIZER else self.layout
        return check_bandwidth(way, bytes_per_s, self.run, layout, self.step_s)


def _unmeasured(check: Check, error: DilocoError) -> Finding:
    if error.reason in {Reason.OUT_OF_MEMORY_BUDGET, Reason.TOO_MANY_STREAMS}:
        return skipped(
            check, "the synchronizer has reached its probe limit", "try again in a minute"
        )
    return Finding(check, f"the probe failed: {error.message}").fail(
        Reason.UNAVAILABLE, "check the MTU of the path, and proxies that buffer or cut streams"
    )


def check_clock(pings: Pings) -> Finding:
    """Warns of a skew that the round trip cannot explain."""
    offset_s = pings.offset_s
    within_s = pings.uncertainty_s
    side = "behind" if offset_s > 0 else "ahead of"
    detail = f"{abs(offset_s):.3f} s {side} the leader, +/- {within_s:.3f} s"
    found = Finding(Check.CLOCK, detail, {"offset_s": offset_s, "uncertainty_s": within_s})
    if abs(offset_s) - within_s > MOST_SKEW_S:
        return found.warn("run NTP on both: training needs no wall clock, certificates and logs do")
    return found


def check_round_trip(took_s: float, run: RunSettings, step_s: float | None) -> Finding:
    """Checks the round trip against the run's timing. ``step_s`` is an inner step, if known."""
    found = Finding(Check.ROUND_TRIP, f"{took_s * 1e3:.1f} ms", {"round_trip_s": took_s})
    if took_s > run.heartbeat_timeout_s - run.heartbeat_interval_s:
        return found.warn("one lost packet makes a learner look dead: raise heartbeat_timeout_s")
    if step_s and _TRIPS_PER_ROUND * took_s > run.overlap * step_s:
        return found.warn(
            f"a round takes longer than {run.overlap} inner steps of {step_s:.3g} s: raise "
            "overlap, or take longer steps"
        )
    return found


def check_bandwidth(
    way: Check, bytes_per_s: float, run: RunSettings, layout: Layout | None, step_s: float | None
) -> Finding:
    """Whether all fragments cross within H inner steps, and the largest within tau of them.

    ``way`` is UPLOAD or DOWNLOAD. The layout and the time of a step are None if unknown.
    """
    detail = f"{bytes_per_s * 8e-6:,.1f} Mbit/s"
    values = {"bytes_per_s": bytes_per_s}
    if layout is None:
        return Finding(way, detail, values)
    setting = "codec_up" if way is Check.UPLOAD else "codec_down"
    # `auto` can fall back to its smallest codec. Savings from zstd depend on the data.
    name = codec_in_force(getattr(run, setting), AUTO_CODECS[-1]).removesuffix("+zstd")
    sizes = [get_codec(name).planned_bytes(x.num_elements) for x in layout.fragments]
    shortest_s = max(sum(sizes) / run.sync_interval, max(sizes) / run.overlap) / bytes_per_s
    detail += f": in {name}, enough for inner steps of {shortest_s:.2g} s or longer"
    found = Finding(way, detail, values | {"shortest_step_s": shortest_s})
    smaller = f"choose a smaller {setting}, or raise"
    if way is Check.UPLOAD and max(sizes) / bytes_per_s > run.push_timeout_s:
        risk = "the largest push is dropped if a quorum of learners is over twice as fast"
        return found.warn(f"{risk}: {smaller} num_fragments or push_timeout_s")
    if step_s and shortest_s > step_s:
        return found.warn(f"steps take {step_s:.2g} s: {smaller} sync_interval and overlap")
    return found
