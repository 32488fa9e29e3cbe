"""Sends batches of mutated messages to one test fleet, and checks the outcome."""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from google.protobuf.message import Message

from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.support.fuzz.callers import Caller, Callers, Certificates, is_owed, owed
from tests.support.fuzz.calls import HUNG, Answer, exchange, in_parallel
from tests.support.fuzz.fleet import World, known_strings, world
from tests.support.fuzz.leader import AnyLeader, ErrorLog, ProtectedState, memory_mb
from tests.support.fuzz.mutate import Mutator, decoded
from tests.support.fuzz.sequences import BUILDERS, METHODS, OPERATORS, SIGNERS, Sequences

BATCH_SEQUENCES = 50
WIDTH = 8
"""Calls at once: fewer than strangers and honest learners together, so that no quorum is met."""

AIMED_SEQUENCES = 12
"""Of a batch for one RPC. Few: once a stranger's push is answered, its next ones get nowhere."""

BATCHES_PER_WORLD = 100
OPERATORS_EVERY = 4
GOES_SHARE = 0.05
LAST_WORDS = 3
WARM_BATCHES = 10
MODES = ("leases", "shards")
_SHOWN_BYTES = 600


class FaultError(Exception):
    """A violated invariant, with the place where it was found."""


@dataclass(slots=True)
class Counts:
    """Counts of the messages sent and of their outcomes.

    Attributes:
        messages: messages sent, by RPC. Every sequence has at least one mutation.
        answers: outcomes of calls, by RPC and code.
        callers: number of calls, by the caller's role.
        batches: number of batches.
        rounds: rounds that the honest learners have made between them.
        memory_mb: resident in the synchronizer's process, at the end of each world.
        grown_mb: by how much it grew within each world, from its tenth batch on.
        callers_mb: resident in the callers' process, at the end of each world.
    """

    messages: Counter[str] = field(default_factory=Counter)
    answers: Counter[tuple[str, str]] = field(default_factory=Counter)
    callers: Counter[str] = field(default_factory=Counter)
    batches: int = 0
    rounds: int = 0
    memory_mb: list[float] = field(default_factory=list)
    grown_mb: list[float] = field(default_factory=list)
    callers_mb: list[float] = field(default_factory=list)

    def add(self, other: Counts) -> None:
        """Adds the counts of another process or a later run."""
        self.messages += other.messages
        self.answers += other.answers
        self.callers += other.callers
        self.batches += other.batches
        self.rounds += other.rounds
        self.memory_mb += other.memory_mb
        self.grown_mb += other.grown_mb
        self.callers_mb += other.callers_mb


Aim = Callable[[Counts], str | None]
"""The RPC that is still to be spoken to, given what a world has counted; None for none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sent:
    """One call.

    Attributes:
        rpc: its RPC.
        caller: the caller.
        messages: the messages sent.
        answer: the outcome.
    """

    rpc: str
    caller: Caller
    messages: list[bytes]
    answer: Answer

    @property
    def is_wrong(self) -> bool:
        """Whether the outcome is a fault."""
        failed = self.answer.code in {HUNG, str(Reason.INTERNAL)}
        return failed or not is_owed(self.answer, self._due)

    @property
    def _due(self) -> Reason | None:
        return owed(self.caller, METHODS[self.rpc], self.messages)

    def __str__(self) -> str:
        shown = " ".join(x.hex()[:_SHOWN_BYTES] or "(empty)" for x in self.messages)
        due = f" ({self._due} is due)" if self._due else ""
        who = f"{self.rpc} {self.caller}"
        return f"{who} -> {self.answer.code} {self.answer.text}{due}\n  {shown}"


class Fuzzer:
    """Sends batches to one world.

    Args:
        made: the world.
        callers: the clients that call it.
        rng: the random generator of one batch.
        counts: receives the counts.
    """

    def __init__(self, made: World, callers: Callers, rng: random.Random, counts: Counts) -> None:
        self._callers = callers
        self._rng = rng
        self.counts = counts
        self._sequences = Sequences(made, rng)
        self._mutator = Mutator(rng)
        self._mutator.words = known_strings(made)
        state = made.protected()
        versions = state.versions
        self._mutator.digests = [v.digest for v in versions]
        near = (state.term, state.committed, state.quorum, len(versions))
        self._mutator.numbers = sorted({x + d for x in near for d in (-1, 0, 1) if x + d >= 0})
        self.asked_to_join: set[str] = set()

    async def batch(self, rpcs: list[str], number: int, width: int = WIDTH) -> list[Sent]:
        """Sends sequences to randomly drawn RPCs, with bounded concurrency."""
        sent: list[Sent] = []

        async def one(rpc: str) -> Answer:
            call = await self._one(rpc)
            sent.append(call)
            return call.answer

        chosen = [self._rng.choice(rpcs) for _ in range(number)]
        await in_parallel([lambda rpc=rpc: one(rpc) for rpc in chosen], width)  # type: ignore[misc]
        # A cancelled call may still be served. A later call on the same connection follows it.
        for _ in range(LAST_WORDS):
            await exchange(self._callers.plaintext.channel, METHODS["GetStatus"], [b""])
        return sent

    async def _one(self, rpc: str) -> Sent:
        rng = self._rng
        right = self._sequences.of(rpc)
        caller = self._callers.draw(rng, METHODS[rpc], right)
        messages = self._mutator.sequence(right)
        if not METHODS[rpc].client_streaming:
            messages = messages[:1] or [b""]
        self._note(rpc, messages)
        signs = rpc in SIGNERS and rng.random() < 0.7

        def first(challenge: bytes) -> list[bytes]:
            return [SIGNERS[rpc](messages[0], challenge), *messages[1:]] if messages else []

        answer = await exchange(
            caller.channel, METHODS[rpc], messages,
            first=first if signs else None, goes=rng.random() < GOES_SHARE,
        )  # fmt: skip
        self.counts.messages[rpc] += max(len(messages), 1)
        self.counts.answers[rpc, answer.code] += 1
        self.counts.callers[str(caller.identity.role) if caller.identity else "plaintext"] += 1
        return Sent(rpc=rpc, caller=caller, messages=messages, answer=answer)

    def _note(self, rpc: str, messages: list[bytes]) -> None:
        """Records the ids in Join requests, which may afterwards appear in the roster."""
        if rpc == "Join":
            asked: Message | None = decoded(pb.JoinRequest, messages[0])
            if isinstance(asked, pb.JoinRequest):
                self.asked_to_join.add(asked.learner_id)


def differs(
    before: ProtectedState, after: ProtectedState, asked: set[str], *, by_operators: bool
) -> str:
    """Describes any unauthorized change; empty if there is none."""
    found = []
    uninvited = after.ids - before.ids - asked
    if uninvited or before.ids - after.ids:
        found.append(f"learners {sorted(uninvited)} are new, {before.ids - after.ids} are gone")
    if by_operators:  # they may set K, and with it let a round be merged
        before = replace(
            before, quorum=after.quorum, committed=after.committed, versions=after.versions,
            honest=tuple(_without_merged(x) for x in before.honest),
        )  # fmt: skip
        after = replace(after, honest=tuple(_without_merged(x) for x in after.honest))
    for name in ("term", "leader", "committed", "versions", "quorum", "honest"):
        was, now = getattr(before, name), getattr(after, name)
        if was != now:
            found.append(f"{name} was {was} and is {now}")
    return "; ".join(found)


def _without_merged(known: tuple[object, ...]) -> tuple[object, ...]:
    return known[:5] + known[6:]


async def fuzz_world(
    leader: AnyLeader,
    folder: Path,
    certificates: Certificates,
    *,
    seed: int,
    first: int,
    messages: int,
    log: ErrorLog,
    aim: Aim | None = None,
) -> Counts:
    """Sends batches to one world until it has had its share, or enough was sent.

    Args:
        leader: serves it.
        folder: directory for its files.
        certificates: the callers' certificates.
        seed: the random seed.
        first: its first batch.
        messages: stop after this many messages.
        log: of this process.
        aim: chooses the RPC of each batch, and ends the world; without it all are drawn from.

    Raises:
        FaultError: at the first fault, with seed and batch.
    """
    counts = Counts()
    mode = MODES[first // BATCHES_PER_WORLD % len(MODES)]
    async with world(leader, folder, mode, certificates.server) as made:
        callers = Callers(made, certificates)

        def fuzzer(name: str) -> Fuzzer:
            return Fuzzer(made, callers, random.Random(f"{seed} {name}"), counts)

        batch = first
        try:
            await _fuzz_seeding(made, fuzzer(f"{first} seeding"), log)
            early_mb = None
            for batch in range(first, first + BATCHES_PER_WORLD):
                only = aim(counts) if aim else None
                if aim and only is None:
                    break
                await _fuzz_batch(made, batch, lambda: fuzzer(str(batch)), log, only)  # noqa: B023
                counts.batches += 1
                if batch == first + WARM_BATCHES:
                    early_mb = leader.memory_mb()
                if counts.messages.total() >= messages:
                    break
            counts.memory_mb.append(leader.memory_mb())
            counts.callers_mb.append(memory_mb())
            counts.grown_mb.append(counts.memory_mb[-1] - (early_mb or counts.memory_mb[-1]))
        except FaultError as fault:
            where = f"seed {seed}, batch {batch} of the world from {first} on"
            raise FaultError(f"{where}: {fault}") from fault
        finally:
            await callers.close()
    return counts


async def _fuzz_seeding(made: World, fuzzer: Fuzzer, log: ErrorLog) -> None:
    """Fuzzes the seed upload, before the run is seeded."""
    stranger = made.strangers[0]
    await stranger.join()
    for other in made.strangers[1:]:
        await other.join()
    sent = await fuzzer.batch(["Push"], BATCH_SEQUENCES // 2)
    _check_answers(made, sent, log)
    if not made.look().seeded:
        await made.stub.Leave(
            pb.LeaveRequest(learner_id=stranger.learner_id, incarnation=stranger.incarnation)
        )
    await made.seed()


async def _fuzz_batch(
    made: World, batch: int, make_fuzzer: Callable[[], Fuzzer], log: ErrorLog, only: str | None
) -> None:
    """Sends one batch, then runs a round of the honest learners.

    Calls to a single RPC are sequential, so that they get their responses on a slow machine too.
    """
    by_operators = only in OPERATORS if only else batch % OPERATORS_EVERY == OPERATORS_EVERY - 1
    rpcs = [x for x in BUILDERS if by_operators or x not in OPERATORS]
    if by_operators:
        rpcs += sorted(OPERATORS) * 2
    sent: list[Sent] = []
    try:
        await made.prepare()
        before = made.protected()
        fuzzer = make_fuzzer()
        if only:
            sent = await fuzzer.batch([only], AIMED_SEQUENCES, width=1)
        else:
            sent = await fuzzer.batch(rpcs, BATCH_SEQUENCES)
        _check_answers(made, sent, log)
        await made.answers()
        held = await made.is_quiet()
        changed = differs(before, made.protected(), fuzzer.asked_to_join, by_operators=by_operators)
        if held or changed:
            raise FaultError("; ".join(x for x in (held, changed) if x))
        committed = made.protected().committed
        await made.finish()
        fuzzer.counts.rounds += made.protected().committed - committed
        left = [x for x in made.look().pushes if x <= committed]
        if left:
            raise FaultError(f"pushes are kept after their rounds {left}")
        _check_answers(made, [], log)
    except Exception as error:
        last = "\n".join(str(x) for x in sent[-10:])
        raise FaultError(f"{error!r}\nthe last of it:\n{last}") from error


def _check_answers(made: World, sent: list[Sent], log: ErrorLog) -> None:
    wrong = [x for x in sent if x.is_wrong]
    if wrong or log.lines or made.failure:
        told = [*(str(x) for x in wrong[:5]), *log.lines[:5], made.failure]
        raise FaultError("\n".join(x for x in told if x))
