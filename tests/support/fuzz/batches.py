"""Batches of messages that are almost right, sent to one world, and what may come of them."""

from __future__ import annotations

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
from tests.support.fuzz.fleet import World, known_words, world
from tests.support.fuzz.leader import AnyLeader, ErrorLog, Standing, memory_mb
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
    """What must not be, with where it was seen."""


@dataclass(slots=True)
class Tally:
    """What was sent and what came back.

    Attributes:
        messages: number that was sent, by RPC; in each sequence something is changed.
        answers: what calls ended with, by RPC and word.
        callers: number of calls by the role of who made them.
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

    def add(self, other: Tally) -> None:
        """Takes what was counted elsewhere, or later."""
        self.messages += other.messages
        self.answers += other.answers
        self.callers += other.callers
        self.batches += other.batches
        self.rounds += other.rounds
        self.memory_mb += other.memory_mb
        self.grown_mb += other.grown_mb
        self.callers_mb += other.callers_mb


Aim = Callable[[Tally], str | None]
"""The RPC that is still to be spoken to, given what a world has counted; None for none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sent:
    """One call.

    Attributes:
        rpc: its RPC.
        caller: who made it.
        messages: what was sent.
        answer: what it ended with.
    """

    rpc: str
    caller: Caller
    messages: list[bytes]
    answer: Answer

    @property
    def is_wrong(self) -> bool:
        """Whether it must not end so."""
        failed = self.answer.word in {HUNG, str(Reason.INTERNAL)}
        return failed or not is_owed(self.answer, self._due)

    @property
    def _due(self) -> Reason | None:
        return owed(self.caller, METHODS[self.rpc], self.messages)

    def __str__(self) -> str:
        shown = " ".join(x.hex()[:_SHOWN_BYTES] or "(empty)" for x in self.messages)
        due = f" ({self._due} is due)" if self._due else ""
        who = f"{self.rpc} {self.caller}"
        return f"{who} -> {self.answer.word} {self.answer.text}{due}\n  {shown}"


class Fuzzer:
    """Sends batches to one world.

    Args:
        made: the world.
        callers: who calls it.
        rng: chance, of one batch.
        tally: counts.
    """

    def __init__(self, made: World, callers: Callers, rng: random.Random, tally: Tally) -> None:
        self._callers = callers
        self._rng = rng
        self.tally = tally
        self._sequences = Sequences(made, rng)
        self._mutator = Mutator(rng)
        self._mutator.words = known_words(made)
        state = made.standing()
        versions = state.versions
        self._mutator.digests = [v.digest for v in versions]
        near = (state.term, state.committed, state.quorum, len(versions))
        self._mutator.numbers = sorted({x + d for x in near for d in (-1, 0, 1) if x + d >= 0})
        self.asked_to_join: set[str] = set()

    async def batch(self, rpcs: list[str], number: int, width: int = WIDTH) -> list[Sent]:
        """Sends sequences to RPCs drawn from some, so many at a time."""
        sent: list[Sent] = []

        async def one(rpc: str) -> Answer:
            call = await self._one(rpc)
            sent.append(call)
            return call.answer

        chosen = [self._rng.choice(rpcs) for _ in range(number)]
        await in_parallel([lambda rpc=rpc: one(rpc) for rpc in chosen], width)  # type: ignore[misc]
        # Who has gone may still be served: what comes later on the same connection is so after it.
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
        self.tally.messages[rpc] += max(len(messages), 1)
        self.tally.answers[rpc, answer.word] += 1
        self.tally.callers[str(caller.identity.role) if caller.identity else "plaintext"] += 1
        return Sent(rpc=rpc, caller=caller, messages=messages, answer=answer)

    def _note(self, rpc: str, messages: list[bytes]) -> None:
        """Who asks to join may be known afterwards."""
        if rpc == "Join":
            asked: Message | None = decoded(pb.JoinRequest, messages[0])
            if isinstance(asked, pb.JoinRequest):
                self.asked_to_join.add(asked.learner_id)


def differs(before: Standing, after: Standing, asked: set[str], *, by_operators: bool) -> str:
    """What has changed that nobody had a right to change; empty for nothing."""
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
) -> Tally:
    """Sends batches to one world until it has had its share, or enough was sent.

    Args:
        leader: serves it.
        folder: takes what it keeps.
        certificates: of who calls.
        seed: of everything that is drawn.
        first: its first batch.
        messages: how many are enough.
        log: of this process.
        aim: chooses the RPC of each batch, and ends the world; without it all are drawn from.

    Raises:
        FaultError: at the first fault, with seed and batch.
    """
    tally = Tally()
    mode = MODES[first // BATCHES_PER_WORLD % len(MODES)]
    async with world(leader, folder, mode, certificates.server) as made:
        callers = Callers(made, certificates)

        def fuzzer(name: str) -> Fuzzer:
            return Fuzzer(made, callers, random.Random(f"{seed} {name}"), tally)

        batch = first
        try:
            await _fuzz_seeding(made, fuzzer(f"{first} seeding"), log)
            early_mb = None
            for batch in range(first, first + BATCHES_PER_WORLD):
                only = aim(tally) if aim else None
                if aim and only is None:
                    break
                await _fuzz_batch(made, batch, lambda: fuzzer(str(batch)), log, only)  # noqa: B023
                tally.batches += 1
                if batch == first + WARM_BATCHES:
                    early_mb = leader.memory_mb()
                if tally.messages.total() >= messages:
                    break
            tally.memory_mb.append(leader.memory_mb())
            tally.callers_mb.append(memory_mb())
            tally.grown_mb.append(tally.memory_mb[-1] - (early_mb or tally.memory_mb[-1]))
        except FaultError as fault:
            where = f"seed {seed}, batch {batch} of the world from {first} on"
            raise FaultError(f"{where}: {fault}") from fault
        finally:
            await callers.close()
    return tally


async def _fuzz_seeding(made: World, fuzzer: Fuzzer, log: ErrorLog) -> None:
    """Before there is anything: a stranger is to seed and sends what is almost right."""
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
    """One batch, and a round of the honest learners after it.

    Calls of only one RPC go one by one: who lingers then hears its answer on a slow machine, too.
    """
    by_operators = only in OPERATORS if only else batch % OPERATORS_EVERY == OPERATORS_EVERY - 1
    rpcs = [x for x in BUILDERS if by_operators or x not in OPERATORS]
    if by_operators:
        rpcs += sorted(OPERATORS) * 2
    sent: list[Sent] = []
    try:
        await made.prepare()
        before = made.standing()
        fuzzer = make_fuzzer()
        if only:
            sent = await fuzzer.batch([only], AIMED_SEQUENCES, width=1)
        else:
            sent = await fuzzer.batch(rpcs, BATCH_SEQUENCES)
        _check_answers(made, sent, log)
        await made.answers()
        held = await made.is_quiet()
        changed = differs(before, made.standing(), fuzzer.asked_to_join, by_operators=by_operators)
        if held or changed:
            raise FaultError("; ".join(x for x in (held, changed) if x))
        committed = made.standing().committed
        await made.finish()
        fuzzer.tally.rounds += made.standing().committed - committed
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
