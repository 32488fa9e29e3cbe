"""An island's commands arrive with the types that their handlers declare."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from decoupled_diloco.kernels import Kind
from decoupled_diloco.layout import Piece, Range
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.island.byte_streams import Windows
from learner_client.island.connections import Membership
from learner_client.island.rpc.commands import Commands, HandleTable, Request
from learner_client.island.rpc.frames import Bulk, labels_of
from learner_client.island.shares import EncodedShare
from learner_client.model.handles import Handle


def send(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Windows, [(0, 5), (5, 9)]),
        (dict[int, bytes], {3: b"\xff\0", 4: b""}),
        (tuple[Kind, int], (Kind.INT4, 128)),
        (Piece, Piece(tensor="w", dim=0, start=0, stop=2, shape=(2, 3))),
        (Membership, Membership("hub:1", pb.WatchRequest(watcher_id="a"))),
    ],
)
def test_a_value_keeps_its_types(annotation, value):
    commands = Commands(HandleTable())
    encoded, _ = commands.to_json(value)
    assert repr(commands.from_json(send(encoded), annotation)) == repr(value)


def test_payloads_travel_beside_the_json_without_a_copy():
    share = EncodedShare([], [2], [Bulk(memoryview(bytes(999))), Bulk(b"")])
    commands = Commands(HandleTable())
    encoded, bulks = commands.to_json(share)
    assert send(encoded) == [[], [2], [0, 1]]
    assert labels_of(bulks) == [(0, 999), (0, 0)]
    decoded = commands.from_json(send(encoded), EncodedShare, [x.data for x in bulks])
    assert decoded[:2] == share[:2]
    for sent, received in zip(share.payloads, decoded.payloads, strict=True):
        assert received.data is sent.data


def test_a_handler_gets_local_positional_named_and_default_arguments():
    def handler(local: object, window: Range, first: int = 1, *, second: bytes = b"") -> str:
        return f"{local} {window.stop} {first} {second}"

    commands = Commands(HandleTable(), num_local=1)
    commands.add(handler)
    request, _ = commands.encode(handler, [Range(0, 0, 5)], {"second": b"x"})
    assert commands.execute(Request(*send(request)), "own") == "own 5 1 b'x'"


def test_another_rank_keeps_its_share_as_long_as_rank_0_keeps_the_handle():
    def count(counter: Handle[int] | None) -> int:
        if counter is not None:
            counter.share = getattr(counter, "share", 0) + 1
        return sum(x.share for x in held.handles.values())

    def order(handle):
        return other.execute(Request(*send(root.encode(count, [handle], {})[0])))

    root, other = Commands(HandleTable()), Commands(held := HandleTable())
    root.add(count)
    other.add(count)
    first, second = Handle(), Handle()
    assert [order(first), order(second), order(first)] == [1, 2, 3]
    del first
    assert order(None) == 1
    held.clear()
    assert not any(hasattr(x, "share") for x in held.handles.values())


def test_a_type_that_cannot_travel_fails_before_it_is_sent():
    def handler(paths: list[Path]) -> None:
        pass

    (commands := Commands(HandleTable())).add(handler)
    with pytest.raises(TypeError, match=r"Path.* cannot travel"):
        commands.encode(handler, [[Path()]], {})


CALLER = """
from learner_client.island.connections import Connections
from learner_client.island.exchange import FragmentExchange
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.shares import Shares
from learner_client.model.handles import Handle

async def use(calls: Calls, ranks: Ranks, a: Shares, b: FragmentExchange, c: Connections) -> None:
    calls.run(a.digest, Handle())[0].hex()
    calls.run(a.digest, Handle[str]())  # wrong
    calls.run(a.digest, Handle())[0].value  # wrong
    calls.run(a.publish, Handle())  # wrong
    ranks.run(b.write, 0, Handle(), keeps_steps=True)
    ranks.run(b.write, 0, Handle())  # wrong
    await calls.transfer(c.reach, "leader")  # wrong
"""


@pytest.mark.release
def test_mypy_checks_a_caller_against_its_handler(tmp_path):
    (path := tmp_path / "caller.py").write_text(CALLER)
    command = [sys.executable, "-m", "mypy", str(path)]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=False
    )
    wrong = {i for i, line in enumerate(CALLER.splitlines(), 1) if line.endswith("# wrong")}
    assert set(map(int, re.findall(r"caller.py:(\d+): error", done.stdout))) == wrong, done
