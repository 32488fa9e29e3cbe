"""Turns a method call on rank 0 into the same call on the other ranks.

A command is declared by the method that handles it. Every rank builds the same objects and
registers their methods, and rank 0 sends a command by naming its own method::

    calls.jobs.add(shares.digest)               # on every rank
    digests = calls.run(shares.digest, number)  # on rank 0

mypy therefore checks the arguments and the reply against the handler. The same annotations say how
they travel: msgspec turns the values into JSON values, and back into the annotated types.
"""

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from google.protobuf.message import Message

from decoupled_diloco.codecs import Payload


class Bulk:
    """Bytes in a reply that travel beside the JSON, without a copy. The JSON has their index."""

    def __init__(self, data: Payload) -> None:
        self.data = data


def to_json(value: object, payloads: list[Payload]) -> object:
    """Returns a JSON value, and appends the bytes of each `Bulk` to ``payloads``.

    Raises:
        TypeError: the value cannot travel between ranks.
    """

    def encode(other: object) -> object:
        match other:
            case Bulk():
                payloads.append(other.data)
                return len(payloads) - 1
            case Message():
                return other.SerializeToString().hex()
            case Sequence():  # Such as a message's repeated field.
                return list(other)
        raise TypeError(f"{type(other)} cannot travel between ranks; use plain values")

    return msgspec.to_builtins(value, enc_hook=encode, str_keys=True)


def from_json(value: object, annotation: Any, payloads: Sequence[Payload] = ()) -> Any:  # noqa: ANN401
    """Undoes `to_json` for a value of the annotated type."""

    def decode(kind: Any, encoded: Any) -> object:  # noqa: ANN401
        return Bulk(payloads[encoded]) if kind is Bulk else kind.FromString(bytes.fromhex(encoded))

    return msgspec.convert(value, annotation, dec_hook=decode, str_keys=True)


class Request(NamedTuple):
    """A command as it travels: its handler's qualified name, and JSON arguments by name."""

    name: str
    arguments: dict[str, Any]


class Command:
    """One handler, with the types of its arguments and of its ``reply``. See `Commands`."""

    def __init__(self, handler: Callable[..., Any], *, num_local: int) -> None:
        annotations = typing.get_type_hints(handler)
        sent_names = list(inspect.signature(handler).parameters)[num_local:]
        self._handler = handler
        self._types = {name: annotations[name] for name in sent_names}
        self.reply = annotations["return"]

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Request:
        """Returns the request that calls the handler with these arguments."""
        # Not strict, because the remaining parameters come by keyword or have defaults.
        given = dict(zip(self._types, args, strict=False), **kwargs)
        payloads: list[Payload] = []
        arguments = {name: to_json(value, payloads) for name, value in given.items()}
        assert not payloads, "a rank's payloads are sent with Calls.scatter"
        return Request(self._handler.__qualname__, arguments)

    def execute(self, request: Request, *local: object) -> Any:  # noqa: ANN401 - the handler's result
        """Calls the handler with ``local`` and then the arguments of a request."""
        sent = {
            name: from_json(value, self._types[name]) for name, value in request.arguments.items()
        }
        return self._handler(*local, **sent)


class Commands:
    """This rank's handlers for one kind of command.

    Args:
        num_local: how many leading arguments each rank supplies itself.

    Attributes:
        by_name: each command under the name that its requests carry.
    """

    def __init__(self, *, num_local: int = 0) -> None:
        self._num_local = num_local
        self.by_name: dict[str, Command] = {}

    def add(self, *handlers: Callable[..., object]) -> None:
        """Registers methods. Each replaces the same method of an earlier object."""
        for handler in handlers:
            self.by_name[handler.__qualname__] = Command(handler, num_local=self._num_local)

    def find(self, handler: Callable[..., object]) -> Command:
        """Returns a registered method's command, so that any other fails before it is sent."""
        return self.by_name[handler.__qualname__]
