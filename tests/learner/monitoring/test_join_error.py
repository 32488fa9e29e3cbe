"""The error of a join that times out names its cause, wherever the last attempt had got to."""

from types import SimpleNamespace

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.monitoring.status import not_joined
from learner_client.state.connection import SharedConnection
from tests.support.messages import mentions


def test_the_last_error_is_named_once_even_after_a_reconnection():
    connection = SharedConnection("a")

    def why():
        message = not_joined(SimpleNamespace(connection=connection), 8).message
        return message.partition("8 s: ")[2].removesuffix("; check address and synchronizer")

    assert mentions(why(), "joining", "not connected")
    connection.on_disconnected(DilocoError(Reason.UNAVAILABLE, "the stream was reset"))
    assert mentions(why(), "joining", "UNAVAILABLE", "the stream was reset")
    connection.on_joined(is_seeding=True)
    assert mentions(why(), "seeding", "UNAVAILABLE", "the stream was reset")
