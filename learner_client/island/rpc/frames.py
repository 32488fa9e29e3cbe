"""The messages between the ranks of an island.

They are JSON, because torch's object collectives load pickles.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch

from decoupled_diloco.errors import DilocoError, Reason, UsageError, reason_of

LENGTH_BYTES: Final = 8


def frame_of(value: object) -> bytearray:
    """Returns a *frame*: the length of a value's JSON, and then that JSON."""
    body = json.dumps(value).encode()
    return bytearray(len(body).to_bytes(LENGTH_BYTES) + body)


def size_of(frame: bytearray) -> int:
    """Returns the size of a whole frame, of which only the first `LENGTH_BYTES` are needed."""
    return LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES])


def value_of(frame: bytearray) -> Any:  # noqa: ANN401 - any JSON value
    """Decodes a whole frame."""
    return json.loads(frame[LENGTH_BYTES : size_of(frame)])


def tensor_of(frame: bytearray) -> torch.Tensor:
    """Returns the memory of a frame as a tensor."""
    return torch.frombuffer(frame, dtype=torch.uint8)


def encode_error(error: Exception, rank: int) -> list[Any]:
    """Returns an error as the JSON list that `decode_error` unpacks."""
    if isinstance(error, DilocoError):
        return [isinstance(error, UsageError), error.reason, error.message, error.details]
    return [False, Reason.INTERNAL, f"rank {rank} raised {error!r}; see its log", {}]


def decode_error(encoded: Sequence[Any]) -> DilocoError:
    """Undoes `encode_error`."""
    is_usage, reason, message, details = encoded
    error = (UsageError if is_usage else DilocoError)(reason_of(reason), message)
    error.details = details
    return error


@contextlib.contextmanager
def reaching_ranks() -> Iterator[None]:
    """Turns a failed transfer between ranks into ``UNAVAILABLE``."""
    try:
        yield
    except (RuntimeError, OSError) as error:
        raise DilocoError(
            Reason.UNAVAILABLE,
            "a rank of this island died or timed out; let this process exit so that torchrun "
            f"--max-restarts can restart the island: {error}",
        ) from error
