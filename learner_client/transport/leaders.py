"""Finds the leader among the known synchronizers and switches to it.

Learners and observers both use it. ``core.leadership`` makes the decisions, and this module makes
the network calls.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import check_target
from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.v1 import admin_pb2, synchronizer_pb2, types_pb2
from learner_client.config.addresses import read_addresses, usable_addresses
from learner_client.core.leadership import Answer, Leadership, Move, Stall
from learner_client.core.progress import Reminder
from learner_client.core.retry import REJOIN, is_fatal
from learner_client.transport.base import Transport
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.runtime import Runtime
from learner_client.transport.tasks import cancel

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


class SwitchingTransport:
    """A ``Transport`` that connects on its first call and disconnects when it is redirected.

    Args:
        connect: opens the transport to an address, within the event loop.

    Attributes:
        open: opens a separate transport to an address. The caller must close it.
    """

    def __init__(self, connect: Callable[[str], Transport], address: str) -> None:
        self.open = connect
        self.address = address
        self._calls: Transport | None = None

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - any member of a transport
        """Returns a member of the current transport. Do not keep it across a switch."""
        return getattr(self.current(), name)

    def current(self) -> Transport:
        """Returns the transport to the current address, and opens it if need be."""
        if self._calls is None:
            self._calls = self.open(self.address)
        return self._calls

    async def switch(self, address: str, calls: Transport | None) -> None:
        """Redirects future calls to ``calls``, which it then owns. Others get ``UNAVAILABLE``."""
        left = self._calls
        self._calls = calls
        self.address = address
        if left is not None:
            await left.aclose()

    async def aclose(self) -> None:
        """See ``Transport``."""
        await self.switch(self.address, None)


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


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """The result of probing one synchronizer.

    Attributes:
        answer: its role and term.
        run: the settings and layout, if it is the leader.
        error: the error, if ``run`` is None.
    """

    answer: Answer
    run: admin_pb2.GetRunResponse | None
    error: DilocoError | None
    calls: Transport


class LeaderSearch:
    """Keeps ``transport`` pointed at the current leader.

    Args:
        addresses: ``host:port``, one or several, as a sequence or separated by commas.
        learner_id: the caller's id if it is a learner. Its probes carry the id while it waits for a
            working leader, so that a standby can tell whether it would do better.
        run_id: the run to find. Empty accepts any run.
        transport: factory for a single fixed transport, used instead of ``addresses``.
        connect: factory that opens a custom transport to a given address, instead of gRPC.
        on_move: called on every switch to another synchronizer.
        connections: see `GrpcTransport`.

    Attributes:
        claim: the highest leadership claim seen, which joins relay. None before the first.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a malformed address. ``CONFIG_CONFLICT`` for plaintext
            beyond loopback, or unless exactly one of ``addresses`` and ``transport`` is given.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        name: str,
        learner_id: str = "",
        run_id: str = "",
        security: Security = PLAINTEXT,
        transport: Callable[[], Transport] | None = None,
        connect: Callable[[str], Transport] | None = None,
        runtime: Runtime | None = None,
        on_move: Callable[[Move], None] | None = None,
        connections: int = 0,
    ) -> None:
        if (transport is None) == (not addresses) or (
            transport is not None and connect is not None
        ):
            raise UsageError(
                Reason.CONFIG_CONFLICT, "give the synchronizer's address, or a transport"
            )
        known = ("",) if transport is not None else read_addresses(addresses)
        for address in known if transport is None and connect is None else ():
            check_target(address, security)

        def dial(address: str) -> Transport:
            if transport is not None:
                return transport()
            if connect is not None:
                return connect(address)
            return GrpcTransport(address, security, connections=connections)

        self.leadership = Leadership(known)
        self.transport = SwitchingTransport(dial, self.leadership.current)
        self.relay: Callable[[Transport], Awaitable[None]] | None = None
        self._name = name
        self._learner_id = learner_id
        self._misses_leader = False
        self._runtime = runtime or Runtime()
        self.loads = LoadWatcher(name, self._runtime.clock)
        self._run_id = run_id
        self._security = security if connect is None else Security(insecure=True)
        self._may_learn = transport is None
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
        if not self._may_learn or not usable_addresses([address], self._security):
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
                f"{self._at()} leads term {claim.term}, but term {self.leadership.highest} "
                "exists: it is partitioned from its peers",
            )
        self._run_id = self._run_id or claim.run_id
        self._learn(response.addresses)
        self.leadership.joined(claim.term)
        self._joined = self.claim = claim

    def on_error(self, error: DilocoError) -> DilocoError:
        """Records the error that ended a connection or a join, and returns the error to act on.

        A fatal error from a stale leader, such as FENCED, becomes NOT_LEADING.
        """
        self.loads.observe(self.leadership.current, error)
        error_term = self._term_of(error)
        self._learn(error.details.get("addresses", "").split(","))
        leadership = self.leadership
        if error.reason is Reason.BAD_CLAIM and self.claim is not None:
            self._disown()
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
                f"{self._at()} returned {error.reason}, but it is a stale leader: term "
                f"{leadership.highest} exists",
            )
        if error.reason not in REJOIN or not leadership.is_current_latest:
            # Keep the reason for leaving the last leader, not later search failures.
            self._why = self._why if self._lost else str(error)
            self._lost = True
        return error

    def _disown(self) -> None:
        """Drops a rejected claim, and falls back to the claim of the last join or to none."""
        is_joined = self.claim == self._joined
        self.claim = None if is_joined else self._joined
        self.leadership.drop_forged_claim()

    def _learn(self, addresses: Iterable[str]) -> None:
        if self._may_learn:
            self.leadership.add_addresses(usable_addresses(addresses, self._security))

    def _is_of_our_run(self, run_id: str) -> bool:
        return not (run_id and self._run_id) or run_id == self._run_id

    @property
    def _has_choice(self) -> bool:
        return len(self.leadership.addresses) > 1

    def _at(self) -> str:
        return self.leadership.current or "the synchronizer"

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

    def pause_s(self, backoff_s: float) -> float:
        """Returns the seconds until the next attempt. The delay is capped if there are standbys."""
        return min(backoff_s, _ASK_INTERVAL_S) if self._has_choice else backoff_s

    async def find(self) -> admin_pb2.GetRunResponse:
        """Probes all synchronizers, switches to the leader and returns its run description.

        Raises:
            DilocoError: no leader was found.
        """
        probes = await self._ask(is_waiting=self._misses_leader)
        best = self.leadership.choose([item.answer for item in probes])
        chosen = next((item for item in probes if item.answer is best), None)
        try:
            if best is None:
                await self._relay(probes)
                raise self._no_leader_error(probes)
            assert chosen is not None, "one of those asked"
            assert chosen.run is not None, "it leads"
            await self._switch_to(best, chosen.calls)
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
        if not (self._runtime.has_time and self._may_learn):
            # Without timeouts nothing stalls, and a fixed transport has no alternatives.
            await asyncio.get_running_loop().create_future()
        stall = Stall(lease_timeout_s)
        while True:
            online, num_versions = seen()
            now = self._runtime.clock()
            is_due = stall.is_due(now, online=online, num_versions=num_versions)
            if is_due or (stall.raises_doubt() and await self._is_leader_silent()):
                await self.look()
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

    async def look(self) -> None:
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

    async def _switch_to(self, best: Answer, calls: Transport) -> None:
        leadership = self.leadership
        left = self.leadership.current
        is_move = leadership.term > 0 and best.address != left
        leadership.chosen(best)
        await self.transport.switch(best.address, calls)
        if is_move:
            move = Move(left=left, address=best.address, term=best.term, why=self._why)
            _LOG.info(
                "%s: switched from %s to %s, which leads term %d: %s",
                self._name, move.left, move.address, move.term, move.why,
            )  # fmt: skip
            if self._on_move is not None:
                self._on_move(move)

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
        if all_failed and (
            len(probes) == 1 or are_alike or all(is_fatal(error) for error in errors)
        ):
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
            return self._read(address, run, calls)
        except TimeoutError:
            text = f"no answer within {ASK_DEADLINE_S:.0f} s"
            return self._failed_probe(address, DilocoError(Reason.UNAVAILABLE, text), calls)
        except DilocoError as error:
            return self._failed_probe(address, error, calls)
        except BaseException:
            await calls.aclose()
            raise

    def _read(self, address: str, run: admin_pb2.GetRunResponse, calls: Transport) -> Probe:
        run_id = run.claim.run_id or run.settings.run_id
        if not self._is_of_our_run(run_id):
            text = f"it serves run {run_id!r}, not {self._run_id!r}; check the address"
            return self._failed_probe(address, DilocoError(Reason.RUN_MISMATCH, text), calls)
        self.observe(run.claim)
        answer = Answer(address=address, leads=True, term=run.claim.term)
        return Probe(answer=answer, run=run, error=None, calls=calls)

    def _failed_probe(self, address: str, error: DilocoError, calls: Transport) -> Probe:
        answer = Answer(
            address=address,
            follows=error.reason is Reason.NOT_LEADING,
            term=self._term_of(error) or 0,
            detail=str(error.reason),
        )
        self._learn(error.details.get("addresses", "").split(","))
        self.loads.observe(address, error)
        return Probe(answer=answer, run=None, error=error, calls=calls)

    def _term_of(self, error: DilocoError) -> int | None:
        """Returns the term that an error reports for this run, or None."""
        if not self._is_of_our_run(error.details.get("run_id", "")):
            return None
        return number_in(error, "term")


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
