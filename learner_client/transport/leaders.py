"""Finds the leader among the known synchronizers and switches to it.

Learners and observers both use it. ``core.leadership`` makes the decisions, and this module makes
the network calls.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import check_target
from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import admin_pb2, synchronizer_pb2, types_pb2
from learner_client.config.addresses import read_addresses, usable_addresses
from learner_client.core.leadership import Answer, Leadership, Move, Stall
from learner_client.core.progress import Reminder
from learner_client.core.retry import REJOIN, Backoff, is_fatal
from learner_client.transport.grpc import GrpcTransport, SwitchingTransport, Transport
from learner_client.transport.runtime import Runtime

_LOG = logging.getLogger("learner_client")

ASK_DEADLINE_S: Final = 3.0
"""Seconds to wait for the response to a leader probe."""

_ASK_INTERVAL_S: Final = 0.5
_LINGER_S: Final = 0.5
_LOOKS_PER_LEASE: Final = 4
_CREDENTIAL_ERRORS: Final = frozenset(
    {Reason.TLS_FAILED, Reason.UNAUTHENTICATED, Reason.CERTIFICATE_EXPIRED}
)
"""Errors about this process's credentials. They are reported in preference to "no leader"."""

_MAX_DIGITS: Final = 18


def number_in(error: DilocoError, key: str) -> int | None:
    """Returns a detail of a peer's error, or None unless it is a whole number."""
    text = error.details.get(key, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else None


class LoadWatcher:
    """Reads the count of loaded fragments in the errors of synchronizers that cannot serve yet.

    Only a new highest count is an advance, so a process that keeps crashing while it loads cannot
    keep a learner waiting. An error without a count is ignored.

    Args:
        clock: returns monotonic seconds. It may need a running event loop.

    Attributes:
        on_advance: called when a load has advanced.
    """

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self._name = name
        self._clock = clock
        self._reminder: Reminder | None = None
        self._highest: dict[tuple[str, Reason], int] = {}
        self.on_advance: Callable[[], None] = lambda: None

    def observe(self, address: str, error: DilocoError) -> None:
        """Reads the count in any error of the synchronizer at an address."""
        key = address, error.reason  # A leader counts only the ranges of its shards.
        before = self._highest.get(key, 0)
        count = number_in(error, "num_loaded") or 0
        if count <= before:
            return
        self._highest[key] = count
        self.on_advance()
        self._reminder = self._reminder or Reminder(self._clock)
        # The first count may come from a standby whose load ended long ago.
        if before and self._reminder.is_due():
            _LOG.info("%s: the synchronizer at %s is still loading the model", self._name, address)


class Probe(NamedTuple):
    """The result of probing one synchronizer.

    Attributes:
        answer: its role and term.
        run: the settings and layout, if it is the leader.
        error: the error, if ``run`` is None.
    """

    answer: Answer
    calls: GrpcTransport
    run: admin_pb2.GetRunResponse | None = None
    error: DilocoError | None = None


class LeaderSearch:
    """Keeps ``transport`` pointed at the current leader.

    Args:
        addresses: ``host:port``, one or several, as a sequence or separated by commas.
        learner_id: the caller's id if it is a learner. Its probes carry the id while it waits for a
            working leader, so that a standby can tell whether it would do better.
        run_id: the run to find. Empty accepts any run.
        connect: factory that opens a custom transport to a given address, instead of gRPC.
        on_move: called on every switch to another synchronizer.
        connections: see `GrpcTransport`.

    Attributes:
        claim: the highest leadership claim seen, which joins relay. None before the first.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a malformed address. ``CONFIG_CONFLICT`` for plaintext
            beyond loopback.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        name: str,
        learner_id: str = "",
        run_id: str = "",
        security: Security = PLAINTEXT,
        connect: Callable[[str], GrpcTransport] | None = None,
        runtime: Runtime | None = None,
        on_move: Callable[[Move], None] | None = None,
        connections: int = 0,
    ) -> None:
        known = read_addresses(addresses)
        self._security = security if connect is None else Security(insecure=True)
        for address in known:
            check_target(address, self._security)
        connect = connect or partial(GrpcTransport, security=security, connections=connections)
        self.leadership = Leadership(known)
        self.transport = SwitchingTransport(connect, self.leadership.current)
        self.relay: Callable[[Transport], Awaitable[None]] | None = None
        self._name = name
        self._learner_id = learner_id
        self._misses_leader = False
        self._runtime = runtime or Runtime()
        self.loads = LoadWatcher(name, self._runtime.clock)
        self._run_id = run_id
        self._on_move = on_move
        self.claim: types_pb2.LeadershipClaim | None = None
        self._joined: types_pb2.LeadershipClaim | None = None
        self._lost = True
        self._why = ""

    def dial(self, address: str) -> Transport:
        """Opens a transport to an address received from the leader.

        Raises:
            DilocoError: CONFIG_CONFLICT if this process may not connect to it.
        """
        if not usable_addresses([address], self._security):
            why = "this learner may not connect to the address; check --advertise and TLS"
            raise DilocoError(Reason.CONFIG_CONFLICT, why)
        return self.transport.open(address)

    # -- incoming claims and errors ----------------------------------------------------------

    def observe(self, message: types_pb2.LeadershipClaim, addresses: Iterable[str] = ()) -> None:
        """Records a leadership claim and any addresses that came with it."""
        self._learn(addresses)
        if self._is_of_our_run(message.run_id):
            self.leadership.observe(message.term)
            known = -1 if self.claim is None else self.claim.term
            if message.signature and message.term > known:
                self.claim = message

    def learn_from(self, other: LeaderSearch) -> None:
        """If ``other`` has found a newer leader, makes the next `settle` look for that leader.

        A replaced leader that is cut off from its peers keeps answering calls, so this search would
        not notice the change by itself.
        """
        if other.leadership.term > self.leadership.highest:
            self._learn(other.leadership.addresses)
            self.leadership.observe(other.leadership.term)
            self._lost = True

    def joined(self, response: synchronizer_pb2.JoinResponse) -> None:
        """Records the response to a join.

        Raises:
            DilocoError: NOT_LEADING if the response came from a stale leader.
        """
        claim = response.claim
        if claim.term < self.leadership.highest:
            raise DilocoError(
                Reason.NOT_LEADING,
                f"{self.leadership.current} leads term {claim.term}, but term "
                f"{self.leadership.highest} exists: it is partitioned from its peers",
            )
        self._run_id = self._run_id or claim.run_id
        self._learn(response.addresses)
        self.leadership.joined(claim.term)
        self._joined = self.claim = claim

    def on_error(self, error: DilocoError) -> DilocoError:
        """Records the error that ended a connection or a join, and returns the error to act on.

        A fatal error from a stale leader, such as FENCED, becomes NOT_LEADING.
        """
        leadership = self.leadership
        error_term = self._learn_from_error(leadership.current, error)
        if error.reason is Reason.BAD_CLAIM and self.claim is not None:
            # Fall back to the claim of the last join, or to none if that is the rejected one.
            self.claim = None if self.claim == self._joined else self._joined
            leadership.drop_forged_claim()
            return DilocoError(
                Reason.NOT_LEADING, f"a leadership claim was rejected: {error.message}"
            )
        leadership.observe(error_term or 0)
        if error.reason is Reason.NOT_LEADING:
            leadership.declined()
        is_stale = (leadership.term if error_term is None else error_term) < leadership.highest
        if is_fatal(error) and is_stale:
            error = DilocoError(
                Reason.NOT_LEADING,
                f"{leadership.current} returned {error.reason}, but it is a stale leader: term "
                f"{leadership.highest} exists",
            )
        if error.reason not in REJOIN or not leadership.is_current_latest:
            # Keep the reason for leaving the last leader, not later search failures.
            self._why = self._why if self._lost else str(error)
            self._lost = True
        return error

    def _learn(self, addresses: Iterable[str]) -> None:
        self.leadership.add_addresses(usable_addresses(addresses, self._security))

    def _learn_from_error(self, address: str, error: DilocoError) -> int | None:
        """Records the addresses and the load in an error. Returns its term, if it has our run's."""
        self._learn(error.details.get("addresses", "").split(","))
        self.loads.observe(address, error)
        is_ours = self._is_of_our_run(error.details.get("run_id", ""))
        return number_in(error, "term") if is_ours else None

    def _is_of_our_run(self, run_id: str) -> bool:
        return not (run_id and self._run_id) or run_id == self._run_id

    @property
    def _has_choice(self) -> bool:
        return len(self.leadership.addresses) > 1

    # -- choosing a synchronizer -------------------------------------------------------------

    async def settle(self) -> None:
        """Finds the leader after a lost connection. Call it before each connection attempt.

        With a single known address there is nothing to search.

        Raises:
            DilocoError: no leader was found. Retry later unless the error is fatal.
        """
        if self._lost and self._has_choice:
            await self.find()
        self._lost = False

    async def back_off(self, backoff: Backoff) -> None:
        """Counts a failure, and waits for the next attempt. The delay is capped with standbys."""
        pause_s = backoff.failed(self._runtime.rng.random())
        await self._runtime.sleep(min(pause_s, _ASK_INTERVAL_S) if self._has_choice else pause_s)

    async def find(self) -> admin_pb2.GetRunResponse:
        """Probes all synchronizers, switches to the leader and returns its run description.

        Raises:
            DilocoError: no leader was found.
        """
        probes = await self._ask(is_waiting=self._misses_leader)
        best = self.leadership.choose([item.answer for item in probes])
        chosen = next((item for item in probes if item.answer is best), None)
        try:
            if chosen is None or chosen.run is None:
                await self._relay(probes)
                raise self._no_leader_error(probes)
            await self._switch_to(chosen.answer, chosen.calls)
            return chosen.run
        finally:
            for item in probes:
                if item is not chosen:
                    await item.calls.aclose()

    async def keep_watch(
        self, lease_timeout_s: float, seen: Callable[[], tuple[bool, int]]
    ) -> None:
        """Probes all synchronizers whenever updates stall. Run it alongside a connection.

        Args:
            lease_timeout_s: the run's leader lease timeout.
            seen: returns whether the connection appears to be up, and a count that rises whenever
                a part of an update arrives.

        Raises:
            DilocoError: NOT_LEADING if the caller should leave the current synchronizer.
        """
        if not self._runtime.has_time:  # Without timeouts nothing stalls.
            await asyncio.get_running_loop().create_future()
        stall = Stall(lease_timeout_s)
        while True:
            online, num_versions = seen()
            now = self._runtime.clock()
            is_due = stall.is_due(now, online=online, num_versions=num_versions)
            if is_due or (stall.raises_doubt() and await self._is_leader_silent()):
                await self._look()
                stall.on_probed(has_leader=not self._misses_leader)
            await self._runtime.sleep(lease_timeout_s / _LOOKS_PER_LEASE)

    async def _is_leader_silent(self) -> bool:
        """Whether there is a standby to ask, and the current leader gives no prompt answer."""
        if not self._has_choice:
            return False
        try:
            async with self._runtime.limit(_ASK_INTERVAL_S):
                await self.transport.get_run(run_request())
        except TimeoutError, DilocoError:
            return True
        return False

    async def _look(self) -> None:
        """Probes all synchronizers while staying connected to the current one.

        Raises:
            DilocoError: NOT_LEADING if the caller should leave the current synchronizer.
        """
        leadership = self.leadership
        if not self._has_choice:
            return
        probes = await self._ask(is_waiting=True)
        for item in probes:
            await item.calls.aclose()
        if not leadership.stays([item.answer for item in probes]):
            raise DilocoError(
                Reason.NOT_LEADING,
                f"no updates from {leadership.current}; probe results: {_describe(probes)}",
            )

    async def _switch_to(self, best: Answer, calls: GrpcTransport) -> None:
        left = self.leadership.current
        is_move = self.leadership.term > 0 and best.address != left
        self.leadership.chosen(best)
        await self.transport.switch(best.address, calls)
        if is_move:
            text = "%s: switched from %s to %s, which leads term %d: %s"
            _LOG.info(text, self._name, left, best.address, best.term, self._why)
            if self._on_move is not None:
                self._on_move(Move(left=left, address=best.address, term=best.term, why=self._why))

    async def _relay(self, probes: Sequence[Probe]) -> None:
        """Forwards the signed claim of the latest term to leaders of earlier terms."""
        claim = self.claim
        if self.relay is None or claim is None or claim.term < self.leadership.highest:
            return
        for item in probes:
            if item.answer.leads:
                with contextlib.suppress(TimeoutError):
                    async with self._runtime.limit(ASK_DEADLINE_S):
                        await self.relay(item.calls)

    def _no_leader_error(self, probes: Sequence[Probe]) -> DilocoError:
        """Returns the error for a failed search, which determines whether the caller retries."""
        errors = [item.error for item in probes if item.error is not None]
        all_failed = len(errors) == len(probes)
        reasons = {error.reason for error in errors}
        are_alike = len(reasons) == 1 and reasons <= _CREDENTIAL_ERRORS | {Reason.UNIMPLEMENTED}
        if all_failed and (len(probes) == 1 or are_alike or all(map(is_fatal, errors))):
            return errors[0]
        at_least = f" term {self.leadership.highest} or later" if self.leadership.highest else ""
        return DilocoError(
            Reason.NOT_LEADING, f"no synchronizer leads{at_least}: {_describe(probes)}; retrying"
        )

    # -- probing -----------------------------------------------------------------------------

    async def _ask(self, *, is_waiting: bool) -> list[Probe]:
        """Probes all addresses in parallel, and drops slow ones once a new leader is found.

        While a probe is unanswered, the standbys are asked again, because one may take over.

        Args:
            is_waiting: whether to tell the synchronizers that this learner lacks a working leader.
        """
        loop = asyncio.get_running_loop()
        addresses = self.leadership.addresses
        tasks = [loop.create_task(self._ask_one(x, is_waiting=is_waiting)) for x in addresses]
        first_tasks = tuple(tasks)
        has_time = self._runtime.has_time
        try:
            while not all(task.done() for task in first_tasks):
                done, _ = await asyncio.wait(
                    [task for task in tasks if not task.done()],
                    timeout=_ASK_INTERVAL_S if has_time else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if any(self._is_new(task.result()) for task in tasks if task.done()):
                    await asyncio.wait(tasks, timeout=_LINGER_S if has_time else None)
                    break
                if not done:
                    await self._ask_standbys_again(tasks)
            else:
                await asyncio.wait(tasks)
        except asyncio.CancelledError:
            for item in await _answers(tasks):
                await item.calls.aclose()
            raise
        probes = await _answers(tasks)
        self._misses_leader = not any(item.answer.leads for item in probes)
        return probes

    async def _ask_standbys_again(self, tasks: list[asyncio.Task[Probe]]) -> None:
        """Repeats each probe that a standby has answered, unless a leader has answered too."""
        probes = {index: task.result() for index, task in enumerate(tasks) if task.done()}
        if any(item.answer.leads for item in probes.values()):
            return
        for index, item in probes.items():
            if item.answer.follows:
                await item.calls.aclose()
                asking = self._ask_one(item.answer.address, is_waiting=True)
                tasks[index] = asyncio.get_running_loop().create_task(asking)

    def _is_new(self, probe: Probe) -> bool:
        is_later = probe.answer.term > self.leadership.term
        return is_later and self.leadership.is_acceptable(probe.answer)

    async def _ask_one(self, address: str, *, is_waiting: bool) -> Probe:
        calls = self.transport.open(address)
        request = run_request(self._learner_id if is_waiting else "")
        try:
            async with self._runtime.limit(ASK_DEADLINE_S):
                run = await calls.get_run(request)
            run_id = run.claim.run_id or run.settings.run_id
            if not self._is_of_our_run(run_id):
                text = f"it serves run {run_id!r}, not {self._run_id!r}; check the address"
                raise DilocoError(Reason.RUN_MISMATCH, text)
        except TimeoutError:
            error = DilocoError(Reason.UNAVAILABLE, f"no answer within {ASK_DEADLINE_S:.0f} s")
        except DilocoError as caught:
            error = caught
        except BaseException:
            await calls.aclose()
            raise
        else:
            self.observe(run.claim)
            return Probe(Answer(address=address, leads=True, term=run.claim.term), calls, run=run)
        answer = Answer(
            address=address,
            follows=error.reason is Reason.NOT_LEADING,
            term=self._learn_from_error(address, error) or 0,
            detail=str(error.reason),
        )
        return Probe(answer, calls, error=error)


async def _answers(tasks: Sequence[asyncio.Task[Probe]]) -> list[Probe]:
    """Cancels unfinished probes and returns the rest in address order, for determinism."""
    await cancel(*tasks)
    return [task.result() for task in tasks if not task.cancelled()]


def _describe(probes: Sequence[Probe]) -> str:
    return ", ".join(
        f"{item.answer.address} "
        + (f"leads term {item.answer.term}" if item.answer.leads else item.answer.detail)
        for item in probes
    )
