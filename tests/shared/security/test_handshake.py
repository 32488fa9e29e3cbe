"""Connection diagnosis never prompts, blocks indefinitely or leaks."""

import contextlib
import gc
import select
import socket
import socketserver
import struct
import threading
from pathlib import Path

import grpc
import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import error_from_rpc, open_blocking_channel
from decoupled_diloco.security import handshake
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.security.identity import Role
from tests.support.tls_files import Authority, lock_key, passwords_given


def from_grpc(cause: str) -> DilocoError:
    return DilocoError(Reason.UNAVAILABLE, f"failed to connect: {cause}", status="UNAVAILABLE")


def test_a_proxy_without_a_server_is_not_blamed_on_tls(tmp_path: Path) -> None:
    """Docker's proxy accepts and closes connections until its container listens."""
    security = Authority(tmp_path).security(Role.LEARNER, "learner-0")
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        host, port = proxy.server_address
        channel = open_blocking_channel(f"{host}:{port}", "doctor", security)
        with channel, pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/any/Call")(b"")
        error = Examiner((host, port), security).explain_now(error_from_rpc(caught.value))
        proxy.shutdown()
    assert error.reason is Reason.UNAVAILABLE
    assert "is starting" in error.message


def test_a_failed_handshake_is_not_blamed_on_the_peer_that_quotes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handshake, "_speaks_tls", lambda host, port: False)
    examiner = Examiner(("127.0.0.1", 1), PLAINTEXT)
    own = from_grpc("Tls handshake failed (TSI_PROTOCOL_FAILURE)")
    quoted = DilocoError(Reason.UNAVAILABLE, f"waiting for shard 0: {own.message}")
    assert examiner.explain_now(own).reason is Reason.TLS_FAILED
    assert examiner.explain_now(quoted) is quoted


def test_a_connection_that_is_reset_at_once_is_no_tls_and_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The link breaks during the diagnosis. A socket left open would raise a warning."""
    connect = socket.create_connection

    def reset(address: tuple[str, int], timeout_s: float) -> socket.socket:
        plain = connect(address, timeout_s)
        there, _ = listener.accept()
        there.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        there.close()
        select.select([plain], [], [], timeout_s)
        return plain

    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(socket, "create_connection", reset)
        address = "127.0.0.1", listener.getsockname()[1]
        error = from_grpc("Socket closed")
        assert Examiner(address, PLAINTEXT).explain_now(error) is error
    gc.collect()


def test_diagnosis_times_out_on_a_slow_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All calls to that address wait for the diagnosis."""
    monkeypatch.setattr(handshake, "TIMEOUT_S", 0.3)
    is_left = threading.Event()

    def trickle() -> None:
        there, _ = listener.accept()
        # Closing a socket with an unread byte resets the connection.
        with there, contextlib.suppress(ConnectionError):
            there.sendall(bytes.fromhex("1603034000"))  # a record of 16 KiB begins
            while not select.select([there], [], [], 0.05)[0] or there.recv(1 << 16):
                there.sendall(b"\0")
        is_left.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=trickle, daemon=True)
        thread.start()
        error = from_grpc("Socket closed")
        address = "127.0.0.1", listener.getsockname()[1]
        assert Examiner(address, PLAINTEXT).explain_now(error) is error
        thread.join(30)
    assert is_left.is_set()


def test_replaced_encrypted_key_causes_no_password_prompt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files on disk may differ from the credentials in use."""
    security = Authority(tmp_path).security(Role.LEARNER, "learner-0")
    assert security.key is not None
    lock_key(security.key)
    passwords = passwords_given(monkeypatch)
    error = from_grpc("Socket closed")
    assert Examiner(("127.0.0.1", 1), security).explain_now(error) is error
    assert passwords == [""], "None would ask on the terminal"


@pytest.mark.asyncio
async def test_cached_diagnosis_is_a_new_error_each_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A raised error keeps its stack frames and their locals alive."""
    monkeypatch.setattr(handshake, "_speaks_tls", lambda host, port: True)
    examiner = Examiner(("127.0.0.1", 1), PLAINTEXT)
    error = from_grpc("Socket closed")
    first, second = await examiner.explain(error), await examiner.explain(error)
    assert first.reason is second.reason is Reason.TLS_FAILED
    assert str(first) == str(second)
    assert first is not second


def test_a_cut_link_is_not_blamed_on_tls() -> None:
    """gRPC calls connecting a handshake, too."""
    error = from_grpc("tcp handshaker shutdown")
    assert Examiner(("127.0.0.1", 1), PLAINTEXT).explain_now(error) is error
