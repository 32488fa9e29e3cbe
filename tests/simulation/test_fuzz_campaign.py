"""A short fuzz campaign over every RPC, and checks that it finds planted faults."""

import dataclasses
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from google.protobuf.message import Message

from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.leader import data_leases
from synchronizer_server.rpc import guard
from synchronizer_server.rpc.guard import _Call
from synchronizer_server.rpc.limits import PeerLimits
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.synchronizer import SynchronizerService
from tests.simulation import fuzz_campaign as proof
from tests.simulation.fuzz_campaign import Share, check_memory, fuzz, fuzz_in_processes
from tests.simulation.fuzz_shards import fuzz_shards
from tests.support.fuzz import batches as fuzz_batches
from tests.support.fuzz import fleet as fuzz_world
from tests.support.fuzz.batches import Counts, FaultError, differs
from tests.support.fuzz.leader import Leader, ProtectedState
from tests.support.fuzz.mutate import Mutator, decoded, places_of
from tests.support.fuzz.sequences import BUILDERS, METHODS, OPERATORS

MESSAGES = 5_000
MOST_MESSAGES = 30_000
"""For what ends as soon as it has found something."""

DEEP = {
    "Push": {"OK", "RESUME", "OVERSIZED", "CODEC_MISMATCH", "OFFSET_MISMATCH", "ALREADY_MERGED"},
    "Enroll": {"OK", "PERMISSION_DENIED"},
    "Probe": {"OK", "OVERSIZED"},
    "Replicate": {"OK", "BAD_CLAIM"},
}


def test_every_rpc_is_fuzzed() -> None:
    """Walks the descriptors, so that a new RPC needs a sequence builder."""
    assert sorted(BUILDERS) == sorted(METHODS)
    assert set(METHODS) >= OPERATORS


def lacking(*tallies: Counts) -> dict[str, set[str]]:
    """RPCs that have had too few messages or not given every answer, with the answers."""
    found = {}
    for rpc in METHODS:
        heard = {code for x in tallies for name, code in x.answers if name == rpc}
        words = {"MALFORMED", *DEEP.get(rpc, ())} - heard
        if words or sum(x.messages[rpc] for x in tallies) < 50:
            found[rpc] = words
    return found


async def make_up(counts: Counts) -> None:
    """Sends to those RPCs until their coverage is complete.

    Answers depend on timing, too, and the rarest comes once in 5,000 messages to all RPCs.
    """
    for seed in range(2, 22):
        if lacking(counts):
            share = Share(messages=MOST_MESSAGES, seed=seed)
            counts.add(await fuzz(share, Leader(), lambda x: min(lacking(counts, x), default=None)))


@pytest.mark.asyncio
@pytest.mark.release
@pytest.mark.timeout(900)
async def test_mutated_messages_change_nothing_and_block_no_round() -> None:
    counts = await fuzz(Share(messages=MESSAGES, seed=1), Leader())
    assert counts.messages.total() >= MESSAGES
    assert counts.rounds >= counts.batches >= 25, "honest learners go on after every batch"
    await make_up(counts)
    assert lacking(counts) == {}
    assert set(counts.callers) == {"plaintext", *Role}
    assert min(counts.callers.values()) >= 25
    assert {"PERMISSION_DENIED", "IDENTITY_MISMATCH"} <= {code for _, code in counts.answers}


@pytest.mark.asyncio
async def test_a_part_that_waits_for_its_header_is_no_hang() -> None:
    """In this world, a mutation turns a stranger's seed into a part of one."""
    counts = await fuzz(Share(messages=1, seed=0, first=400), Leader())
    assert counts.rounds >= counts.batches == 1


@pytest.mark.asyncio
async def test_aimed_draw_targets_one_rpc_until_it_is_covered() -> None:
    def aim(counts: Counts) -> str | None:
        return "SetQuorum" if counts.batches < 2 else None

    counts = await fuzz(Share(messages=MOST_MESSAGES, seed=1), Leader(), aim)
    assert set(counts.messages) == {"SetQuorum", "Push"}, "pushes seed the run"
    assert counts.messages["SetQuorum"] == 2 * fuzz_batches.AIMED_SEQUENCES


@pytest.mark.release
@pytest.mark.asyncio
async def test_mutated_messages_to_shards_change_nothing_and_block_no_round(monkeypatch) -> None:
    # Some calls wait out these limits for a partner that never comes.
    monkeypatch.setattr("synchronizer_server.rpc.stripes.HELLO_S", 0.5)
    monkeypatch.setattr("synchronizer_server.shards.session._DESCRIPTION_S", 0.5)
    counts = await fuzz_shards(messages=600, seed=1)
    assert counts.rounds == counts.batches > 0
    assert set(counts.messages) >= {"Control", "Push", "Read", "FetchRange", "Write"}
    assert {("Control", "OK"), ("Control", "MALFORMED")} <= set(counts.answers)


# -- faults that are planted are found -----------------------------------------------------------


async def found() -> str:
    """Returns the first fault. No call is cancelled, so even a late response is seen."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fuzz_batches, "GOES_SHARE", 0.0)
        with pytest.raises(FaultError) as caught:
            await fuzz(Share(messages=MOST_MESSAGES, seed=2), Leader())
    return str(caught.value)


@pytest.mark.asyncio
@pytest.mark.release
async def test_internal_error_is_found_with_its_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def careless(text: str, _: str) -> str:
        return text if 0 < len(text) <= 64 and text.isascii() else text[int(text)]

    monkeypatch.setattr(data_leases, "check_id", careless)
    told = await found()
    assert "seed 2, batch" in told
    assert re.search("LeaseData .* -> INTERNAL", told)
    assert "ValueError: invalid literal for int()" in told


@pytest.mark.asyncio
@pytest.mark.release
async def test_unauthorized_change_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    serve = AdminService.GetRun

    async def careless(self: Any, request: admin_pb2.GetRunRequest, context: Any) -> Any:
        if request.protocol_version > 2**31:
            self._board.leading.engine.core.state.quorum += 1
        return await serve(self, request, context)

    monkeypatch.setattr(AdminService, "GetRun", careless)
    assert "quorum was 9 and is 1" in await found()


@pytest.mark.asyncio
@pytest.mark.release
async def test_learner_admitted_without_a_join_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    serve = SynchronizerService.Leave

    async def careless(self: Any, request: pb.LeaveRequest, context: Any) -> Any:
        if request.reason not in {"", "done"}:
            uninvited = pb.JoinRequest(learner_id="uninvited")
            await self._board.leading.joins._grant("uninvited", uninvited, PROTOCOL_VERSION)
        return await serve(self, request, context)

    monkeypatch.setattr(SynchronizerService, "Leave", careless)
    assert "learners ['uninvited'] are new" in await found()


@pytest.mark.asyncio
async def test_missing_role_check_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_Call, "check_role", lambda _: None)
    assert "(PERMISSION_DENIED is due)" in await found()


@pytest.mark.asyncio
async def test_impersonation_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(guard, "require_learner", lambda *_: None)
    assert "(IDENTITY_MISMATCH is due)" in await found()


@pytest.mark.asyncio
async def test_calls_of_a_peer_that_stay_counted_when_they_are_over_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fuzz_world, "QUIET_S", 0.5)
    monkeypatch.setattr(PeerLimits, "leave", lambda *_: None)
    assert "'calls of known peers'" in await found()


def test_counts_of_processes_are_summed_and_a_fault_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each has worlds of its own, whatever their number."""
    whole = Share(messages=5, seed=7, first=300)
    monkeypatch.setattr(proof, "ProcessPoolExecutor", InThreads)
    monkeypatch.setattr(proof, "run_share", counted)
    tallies = fuzz_in_processes(whole, 2)
    assert [x.messages["Join"] for x in tallies] == [3, 3]
    assert [x.memory_mb for x in tallies] == [[300.0, 2.0], [400.0, 2.0]]
    proof.show(tallies)
    assert "6 messages in 2 calls" in capsys.readouterr().out
    monkeypatch.setattr(proof, "run_share", failing)
    with pytest.raises(FaultError, match="at 400"):
        fuzz_in_processes(whole, 2)


def test_memory_slopes_of_synchronizer_and_callers_are_separate(
    capsys: pytest.CaptureFixture[str],
) -> None:
    proof.show([Counts(memory_mb=[1, 5, 9, 9, 9, 9], callers_mb=[0, 2, 4, 6, 8, 10])])
    assert re.findall(r"(\S+) MiB a world", capsys.readouterr().out) == ["+0.000", "+2.000"]


def counted(share: Share) -> Counts:
    return Counts(
        messages=Counter({"Join": share.messages}), answers=Counter({("Join", "OK"): 1}),
        memory_mb=[float(share.first), float(share.stride)],
    )  # fmt: skip


def failing(share: Share) -> Counts:
    if share.first == 400:
        raise FaultError("at 400")
    return counted(share)


class InThreads(ThreadPoolExecutor):
    def __init__(self, processes: int, mp_context: object) -> None:
        super().__init__(processes)


def test_memory_growth_within_or_across_worlds_is_reported() -> None:
    slow = [300.0 + 0.2 * i for i in range(56)]
    check_memory(slow, [20.0, 1.0])
    check_memory([100.0, 300.0], [])
    with pytest.raises(FaultError, match="has grown by 40 MiB"):
        check_memory([100.0, 300.0, 320.0, 340.0], [])
    with pytest.raises(FaultError, match="has grown by 43 MiB"):
        check_memory([300.0 + 1.0 * i for i in range(56)], [])
    with pytest.raises(FaultError, match="grew by 30 MiB within a world"):
        check_memory([100.0], [1.0, 30.0])


def test_operators_may_change_the_quorum_and_rounds_and_nothing_else() -> None:
    honest = ("honest-0", "5.1", 0, 3, 64, 128, "live", "")
    before = ProtectedState(
        term=5, leader="5 a", committed=3, versions=(), quorum=9, honest=(honest,),
        ids=frozenset({"honest-0"}),
    )  # fmt: skip
    merged = (*honest[:5], 256, *honest[6:])
    after = dataclasses.replace(before, committed=4, quorum=2, honest=(merged,))
    assert differs(before, after, set(), by_operators=True) == ""
    assert "committed was 3 and is 4" in differs(before, after, set(), by_operators=False)
    fenced = dataclasses.replace(before, honest=(("honest-0", "5.2", *honest[2:]),))
    assert "honest was" in differs(before, fenced, set(), by_operators=True)
    joined = dataclasses.replace(before, ids=frozenset({"honest-0", "x"}))
    assert differs(before, joined, {"x"}, by_operators=False) == ""
    assert "['x'] are new" in differs(before, joined, {"y"}, by_operators=False)


# -- mutations -----------------------------------------------------------------------------------


def test_the_same_seed_draws_the_same_mutations() -> None:
    message = pb.PushRequest(header=pb.PushHeader(learner_id="a", term=3))

    def drawn(seed: int) -> list[list[bytes]]:
        mutator = Mutator(random.Random(seed))
        return [mutator.sequence([message, message]) for _ in range(50)]

    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


def test_every_field_of_a_message_is_reached_and_many_mutations_are_messages_still() -> None:
    message = pb.JoinRequest(
        learner_id="a", tensors=[types_pb2.TensorSpec(name="w", shape=[2, 3], dtype="float32")],
        labels={"pid": "1"},
    )  # fmt: skip
    mutator = Mutator(random.Random(3))
    changed, decodable = set(), 0
    for _ in range(3000):
        found_ = decoded(pb.JoinRequest, mutator.message(message))
        if found_ is None:
            continue
        decodable += 1
        changed |= {
            field.full_name
            for (mine, field), (theirs, _) in zip(
                places_of(message), places_of(found_), strict=False
            )
            if type(mine) is type(theirs) and value(mine, field) != value(theirs, field)
        }
    assert 1500 < decodable < 3000, "most of them, not all"
    assert {x.full_name for x in pb.JoinRequest.DESCRIPTOR.fields} <= changed
    assert {x.full_name for x in types_pb2.TensorSpec.DESCRIPTOR.fields} & changed


def value(message: Message, field: Any) -> str:
    return str(getattr(message, field.name))
