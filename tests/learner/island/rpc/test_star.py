"""The connections between rank 0 and the others, and the replies that they carry."""

import socket
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from learner_client.island.rpc.calls import Replies
from learner_client.island.rpc.star import Star


@pytest.fixture(autouse=True)
def _on_loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def connected(before=lambda _address: None):
    """Returns three ranks. ``before`` runs once rank 0 listens."""
    announced = Future()

    def share(value):
        if value is not None:
            before(tuple(value[:2]))
            announced.set_result(value)
        return [announced.result(60), None, None]

    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(lambda rank: Star(rank, share, 60), range(3)))


@pytest.mark.parametrize("hello", [b"", bytes(16) + (1).to_bytes(4)])
def test_only_ranks_are_admitted_and_then_the_port_closes(hello):
    addresses = []

    def call(address):
        addresses.append(address)
        with socket.create_connection(address) as stranger:
            stranger.sendall(hello)

    root, *others = connected(call)
    for rank, star in enumerate(others, start=1):
        star.send(rank)
    assert [root.receive(2), root.receive(1)] == [2, 1]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(addresses[0])


def test_a_long_value_reaches_the_ranks_behind_a_lost_one():
    root, lost, other = connected()
    lost.disconnect()
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(other.receive, 0)
        with pytest.raises(ConnectionError):
            root.send(value := "x" * 20_000_000)
        assert received.result() == value


def test_a_rank_that_never_connects_times_out():
    with pytest.raises(TimeoutError):
        Star(0, lambda value: [value, None], 0.01)


def test_replies_are_sorted_by_rank_and_a_lost_rank_fails_all_other_calls():
    (root, first, second), replies = connected(), Replies(2)
    unanswered, answered = replies.expect(7, None), replies.expect(8, None)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(replies.collect, root.arrivals())
        second.send([7, "alone"])
        second.send([8, "second"])
        first.send([8, "first"])
        assert answered.result(60) == ["first", "second"]
        first.disconnect()
    assert isinstance(unanswered.exception(), ConnectionError)
    with pytest.raises(ConnectionError):
        replies.expect(9, None)
