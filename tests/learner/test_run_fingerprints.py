"""A learner joins only if the fingerprints that it states are those of the run."""

import pytest

from decoupled_diloco.storage.run_identity import Parent
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from learner_client import DilocoError, Learner, Reason, UsageError
from synchronizer_server.leader.frozen import Fingerprints
from tests.support.learner.learner_kit import make_model, make_settings
from tests.support.synchronizer.fake_learner import FakeLearner, refusal, serving
from tests.support.synchronizer.store_in_memory import StoreInMemory

SETTINGS = make_settings(num_learners=2, startup_wait_s=0.0)


async def shard_of(fleet, name, fingerprints, variable=""):
    options = {"fingerprints": fingerprints, "_environ": {"DILOCO_FINGERPRINTS": variable}}
    async with Learner(make_model(), address=fleet.address, learner_id=name, **options) as learner:
        return learner.shard


@pytest.mark.asyncio
async def test_other_fingerprint_is_refused_by_name_also_after_a_restart():
    store = StoreInMemory()
    async with serving(settings=SETTINGS, store=store) as fleet:
        await shard_of(fleet, "a", {"tokenizer": "gpt2"}, "code=4f2a")
    async with serving(settings=SETTINGS, store=store) as fleet:
        with pytest.raises(DilocoError, match=r"^DATA_MISMATCH.*'tokenizer' of c.*'t5'.*'gpt2'"):
            await shard_of(fleet, "c", {"tokenizer": "t5"})
        with pytest.raises(DilocoError, match=r"^DATA_MISMATCH.*'code'"):
            await shard_of(fleet, "c", {"code": "4f2a"}, "code=9c1b")
        assert await shard_of(fleet, "b", {"tokenizer": "gpt2"}) == 1, "c took no data shard"
        assert await shard_of(fleet, "b", None) == 1
        assert await shard_of(fleet, "b", {"tokenizer": "t5"}, "tokenizer=") == 1


@pytest.mark.asyncio
async def test_name_that_the_first_learner_lacked_binds_new_processes_only():
    async with serving() as fleet:
        await fleet.seeded("a")
        await fleet.learner("b", fingerprints={"data": "v1"})
        other = FakeLearner(fleet, "c")
        error = await refusal(other.join(fingerprints={"data": "v2"}))
        assert error.reason is Reason.DATA_MISMATCH
        error = await refusal(other.join(fingerprints={"data": "v" * 257}))
        assert error.reason is Reason.CONFIG_INVALID
        before = types_pb2.Incarnation(term=1, number=1)
        await other.join(fingerprints={"data": "v2"}, previous_incarnation=before)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("name", "part"),
    [("detected_tokenizer", "vocabulary"), ("detected_added_tokens", "list of added tokens")],
)
async def test_tokenizer_that_an_integration_detected_only_warns_until_it_is_the_same(
    caplog, name, part
):
    caplog.set_level("INFO")
    async with serving(settings=SETTINGS) as fleet:
        await shard_of(fleet, "a", {name: "0a"})
        assert "DATA_MISMATCH" not in caplog.text
        assert await shard_of(fleet, "b", {name: "0b"}) == 1
        assert f"b: DATA_MISMATCH: its tokenizer's {part} (0b)" in caplog.text
        await shard_of(fleet, "b", {name: "0a"})
        assert "b: DATA_MISMATCH is resolved" in caplog.text


def test_branch_is_not_bound_by_the_fingerprints_of_its_parent():
    description = {"fingerprints": {"data": "v1"}}
    request = synchronizer_pb2.JoinRequest(fingerprints={"data": "v2"})
    parent = Parent(run_id="run", snapshot="1.8", uids=["u"], shards={}, local_steps={})
    Fingerprints(parent.describe_branch(description, "cool-down", "")).check(request)
    with pytest.raises(DilocoError, match=r"^DATA_MISMATCH"):
        Fingerprints(description).check(request)


@pytest.mark.parametrize(
    ("given", "variable"),
    [
        ("gpt2", ""),
        ({"tokenizer": 7}, ""),
        ({"": "x"}, ""),
        ({"code": "a\nb"}, ""),
        (dict.fromkeys("abcdefghijklmnopq", "x"), ""),
        (None, "4f2a"),
    ],
)
def test_invalid_fingerprints_are_a_usage_error(given, variable):
    environ = {"DILOCO_FINGERPRINTS": variable}
    with pytest.raises(UsageError, match=r"(?i)^CONFIG_INVALID.*fingerprints"):
        Learner(make_model(), mode="local", fingerprints=given, _environ=environ)
