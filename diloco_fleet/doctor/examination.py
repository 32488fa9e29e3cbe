"""Runs all checks in order, passing earlier results to later checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from decoupled_diloco import open_files
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.machine import free_memory
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Role
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse
from decoupled_diloco.v1.probe_pb2 import ProbeResponse
from diloco_fleet.doctor import contact, link, machine, shards
from diloco_fleet.doctor.client import Client
from diloco_fleet.doctor.findings import Check, Finding, failed, skipped

if TYPE_CHECKING:
    from diloco_fleet.doctor.model import Factory


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """The process that will run on this machine.

    Attributes:
        addresses: addresses of the synchronizers.
        security: loads its credentials. An error becomes a finding.
        run_dir: holds ``data/`` and receives the process's output.
        role: LEARNER, RELAY, or SYNCHRONIZER, which is also the role of a shard.
        footprint: gives its memory and disk needs from the run's settings and number of shards.
        factory: builds its model; None for the shipped trainer's model.
        embedding_names: as passed to `Learner`; empty for the default.
        step_s: duration of an inner step; None uses the fleet's.
    """

    addresses: tuple[str, ...]
    security: Callable[[], Security]
    run_dir: Path
    role: Role
    footprint: Callable[[RunSettings, int], machine.Footprint]
    factory: Factory | None
    embedding_names: tuple[str, ...]
    step_s: float | None


def examine(candidate: Candidate, probe_s: float) -> list[Finding]:
    """Returns at least one finding of every check, in their order.

    Args:
        candidate: the process to check for.
        probe_s: duration of the bandwidth test in each direction, seconds; 0 skips it.
    """
    found = list(_Examination(candidate, probe_s).findings())
    ordered = []
    for check in Check:
        ordered += [x for x in found if x.check is check] or [skipped(check, "see the failure")]
    return ordered


@dataclass(slots=True)
class _Examination:
    """One run of the checks.

    Attributes:
        layout: the fleet's if known, else the candidate's.
        run: the fleet's settings if known.
        answer: the leader's answer to a ping, if there was one.
        num_shards: the leader's shards; 1 if it has none or is not known.
    """

    candidate: Candidate
    probe_s: float
    layout: Layout | None = None
    run: RunSettings | None = None
    answer: ProbeResponse | None = None
    num_shards: int = 1

    def findings(self) -> Iterator[Finding]:
        yield from self._of_fleet()
        yield contact.check_kernels(self.answer)
        run = self.run or RunSettings()
        footprint = self.candidate.footprint(run, self.num_shards)
        num_parameters = self.layout.num_parameters if self.layout else 0
        yield machine.check_memory(free_memory(), footprint, num_parameters)
        yield machine.check_disk(self.candidate.run_dir, footprint, num_parameters)
        is_server = self.candidate.role.is_server
        yield machine.check_open_files(open_files.highest_limit(), run, is_server=is_server)

    def _of_fleet(self) -> Iterator[Finding]:
        try:
            security = self.candidate.security()
        except DilocoError as error:
            yield failed(Check.TLS, error, "check --tls-cert, --tls-key, --tls-ca, --token-file")
            return
        leader, findings = contact.find_leader(self.candidate.addresses, security)
        yield from findings
        yield from contact.check_certificates(security, datetime.now(UTC))
        if leader is None:
            return
        try:
            self.run = run = settings_from_proto(leader.run.settings)
            if leader.run.tensors:
                self.layout = layout_in(run, tensors_from(leader.run.tensors))
        except DilocoError as error:
            found = Finding(Check.VERSIONS, f"the run is not understood here: {error.message}")
            yield found.fail(Reason.PROTOCOL_MISMATCH, "install the fleet's release")
            return
        status = GetStatusResponse()
        with suppress(DilocoError):
            status = leader.client.status()
        self.num_shards = len(leader.run.shard_addresses) or 1
        yield from shards.check_shards(leader, status, run)
        step_s = self.candidate.step_s or status.pace.step_seconds or None
        yield from self._of_model(leader, run)
        yield from self._of_pings(leader, run, step_s)
        for way in (Check.DOWNLOAD, Check.UPLOAD):
            yield self._of_bandwidth(way, leader.client, run, step_s)

    def _of_model(self, leader: contact.Leader, run: RunSettings) -> Iterator[Finding]:
        candidate = self.candidate
        if candidate.role is not Role.LEARNER:
            yield from (skipped(x, "for learners only") for x in (Check.DATA, Check.LAYOUT))
            return
        # Imported late, because it imports torch, which a synchronizer's machine may lack.
        from diloco_fleet.doctor import model

        finding, shipped = model.check_data(run, candidate.run_dir / "data")
        yield finding
        if factory := candidate.factory or shipped:
            finding, own = model.check_layout(factory, candidate.embedding_names, run, leader.run)
            self.layout = self.layout or own
            yield finding
        elif not run.trainer_json:
            yield skipped(Check.LAYOUT, "no model to compare", "give --model MODULE:FUNCTION")

    def _of_pings(
        self, leader: contact.Leader, run: RunSettings, step_s: float | None
    ) -> Iterator[Finding]:
        try:
            pings = leader.client.pings()
        except DilocoError as error:
            yield from (_unmeasured(x, error) for x in (Check.CLOCK, Check.ROUND_TRIP))
        else:
            self.answer = pings.answer
            yield link.check_clock(pings)
            yield link.check_round_trip(pings.round_trip_s, run, step_s)
        caller = self.answer.caller if self.answer else ""
        yield contact.check_protection(leader.client, caller, self.candidate.role)
        yield contact.check_versions(leader.run, self.answer)

    def _of_bandwidth(
        self, way: Check, client: Client, run: RunSettings, step_s: float | None
    ) -> Finding:
        if not self.probe_s:
            return skipped(way, "--probe-seconds is 0")
        try:
            bytes_per_s = client.bytes_per_s(self.probe_s, up=way is Check.UPLOAD)
        except DilocoError as error:
            return _unmeasured(way, error)
        # The bandwidth requirement applies to a learner's link. A relay's carries as much.
        layout = None if self.candidate.role is Role.SYNCHRONIZER else self.layout
        return link.check_bandwidth(way, bytes_per_s, run, layout, step_s)


def _unmeasured(check: Check, error: DilocoError) -> Finding:
    if error.reason in {Reason.OUT_OF_MEMORY_BUDGET, Reason.TOO_MANY_STREAMS}:
        return skipped(
            check, "the synchronizer has reached its probe limit", "try again in a minute"
        )
    return Finding(check, f"the probe failed: {error.message}").fail(
        Reason.UNAVAILABLE, "check the MTU of the path, and proxies that buffer or cut streams"
    )
