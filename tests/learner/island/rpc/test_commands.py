"""An island's commands arrive with the types that their handlers declare."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from decoupled_diloco.kernels import Kind
from decoupled_diloco.layout import Piece
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.island.byte_streams import Window, Windows
from learner_client.island.connections import Membership
from learner_client.island.rpc.commands import Bulk, Commands, Request, from_json, to_json
from learner_client.island.shares import EncodedShare, PushValues, RelayedChange


def send(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Windows, [Window(0, 0, 5), Window(1, 5, 9)]),
        (dict[int, bytes], {3: b"\xff\0", 4: b""}),
        (PushValues, PushValues(base=1, copy=0)),
        (RelayedChange, RelayedChange(1, 0, 8, False, [(Kind.INT4, 128)])),
        (Piece, Piece(tensor="w", dim=0, start=0, stop=2, shape=(2, 3))),
        (Membership, Membership("hub:1", pb.WatchRequest(watcher_id="a"))),
    ],
)
def test_a_value_keeps_its_types(annotation, value):
    assert repr(from_json(send(to_json(value, [])), annotation)) == repr(value)


def test_payloads_travel_beside_the_json_without_a_copy():
    share = EncodedShare([], [2], [Bulk(memoryview(bytes(999))), Bulk(b"")])
    payloads = []
    encoded = send(to_json(share, payloads))
    assert encoded == [[], [2], [0, 1]]
    decoded = from_json(encoded, EncodedShare, payloads)
    assert decoded[:2] == share[:2]
    for sent, received in zip(share.payloads, decoded.payloads, strict=True):
        assert received.data is sent.data


def test_a_handler_gets_local_positional_named_and_default_arguments():
    def handler(local: object, window: Window, first: int = 1, *, second: bytes = b"") -> str:
        return f"{local} {window.stop} {first} {second}"

    commands = Commands(num_local=1)
    commands.add(handler)
    request = Request(*send(commands.find(handler).encode([Window(0, 0, 5)], {"second": b"x"})))
    assert commands.by_name[request.name].execute(request, "own") == "own 5 1 b'x'"


def test_a_type_that_cannot_travel_fails_before_it_is_sent():
    def handler(paths: list[Path]) -> None:
        pass

    (commands := Commands()).add(handler)
    with pytest.raises(TypeError, match=r"Path.* cannot travel"):
        commands.find(handler).encode([[Path()]], {})


CALLER = """
from learner_client.island.connections import Connections
from learner_client.island.exchange import FragmentExchange
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.shares import Shares

async def use(calls: Calls, ranks: Ranks, a: Shares, b: FragmentExchange, c: Connections) -> None:
    calls.run(a.digest, 1)[0].hex()
    calls.run(a.digest, "1")  # wrong
    calls.run(a.digest, 1)[0].value  # wrong
    calls.scatter({}, a.publish, 1)  # wrong
    ranks.run(b.write, 0, 1, keeps_steps=True)
    ranks.run(b.write, 0, 1)  # wrong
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
