"""Turns a method call on rank 0 into the same call on the other ranks.

A command is declared by the method that handles it. Every rank builds the same objects and
registers their methods, and rank 0 sends a command by naming its own method::

    calls.jobs.add(shares.digest)               # on every rank
    digests = calls.run(shares.digest, handle)  # on rank 0

mypy therefore checks the arguments and the reply against the handler. The same annotations say how
they travel: msgspec turns the values into JSON values, and back into the annotated types.
"""

# ruff: noqa: ANN401 - a value has whatever type its handler declares

import contextlib
import inspect
import itertools
import typing
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from google.protobuf.message import Message

from decoupled_diloco.codecs import Payload
from learner_client.island.rpc.frames import Bulk
from learner_client.model.handles import Handle

type Handler = Callable[..., Any]


class HandleTable:
    """Gives every other rank a twin of each `Handle` that rank 0 sends, while the original exists.

    The learner's own references thus decide what the ranks keep, as in one process.

    Attributes:
        handles: this rank's, by number.
    """

    def __init__(self) -> None:
        self.handles = weakref.WeakValueDictionary[int, Handle[Any]]()
        self._twins: dict[int, Handle[Any]] = {}
        self._counter = itertools.count()
        # Finalizers run in any thread at any time, so they take no lock.
        self._released: deque[int] = deque()

    def number(self, handle: Handle[Any]) -> int:
        """On rank 0, returns the number under which a handle travels."""
        if handle.number is None:
            handle.number = next(self._counter)
            self.handles[handle.number] = handle
            weakref.finalize(handle, self._released.append, handle.number).atexit = False
        return handle.number

    def take_released(self) -> list[int]:
        """On rank 0, returns the numbers of the handles that are gone, for the others to `drop`."""
        numbers = []
        # Several threads may pop at once, so a test for emptiness could be outdated.
        with contextlib.suppress(IndexError):
            while True:
                numbers.append(self._released.popleft())
        return numbers

    def twin(self, number: int) -> Handle[Any]:
        """On another rank, returns the handle of a number."""
        self.handles[number] = twin = self._twins.setdefault(number, Handle())
        return twin

    def drop(self, numbers: Iterable[int]) -> None:
        """On another rank, frees its shares."""
        for number in numbers:
            self._twins.pop(number, None)

    def clear(self) -> None:
        """Frees all of this rank's shares, even if their handles still exist."""
        for handle in list(self.handles.values()):
            vars(handle).pop("share", None)


class Request(NamedTuple):
    """A command as it travels.

    Attributes:
        name: its handler's qualified name.
        arguments: JSON values by name.
        released: the values that a rank frees first, so that their memory can serve the command.
    """

    name: str
    arguments: dict[str, Any]
    released: Sequence[int] = ()


class Commands:
    """This rank's handlers for one kind of command.

    Args:
        held: the island's handles.
        num_local: how many leading arguments each rank supplies itself.
    """

    def __init__(self, held: HandleTable, *, num_local: int = 0) -> None:
        self._held = held
        self._num_local = num_local
        self._handlers: dict[str, Handler] = {}
        self._types: dict[str, dict[str, Any]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._handlers

    def add(self, *handlers: Handler) -> None:
        """Registers methods. Each replaces the same method of an earlier object."""
        for handler in handlers:
            annotations = typing.get_type_hints(handler)
            names = [*inspect.signature(handler).parameters, "return"][self._num_local :]
            self._handlers[handler.__qualname__] = handler
            self._types[handler.__qualname__] = {name: annotations[name] for name in names}

    def encode(
        self, handler: Handler, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> tuple[Request, list[Bulk]]:
        """Returns the request that calls a registered handler, and the bytes that go with it."""
        # Not strict, because the remaining parameters come by keyword or have defaults.
        given = dict(zip(self._types[handler.__qualname__], args, strict=False), **kwargs)
        arguments, bulks = self.to_json(given)
        return Request(handler.__qualname__, arguments, self._held.take_released()), bulks

    def execute(self, request: Request, *local: object, payloads: Sequence[Payload] = ()) -> Any:
        """Calls a request's handler with ``local``, and then the arguments that have arrived."""
        self._held.drop(request.released)
        types = self._types[request.name]
        sent = {k: self.from_json(x, types[k], payloads) for k, x in request.arguments.items()}
        return self._handlers[request.name](*local, **sent)

    def decode_result(self, handler: Handler, value: object, payloads: Sequence[Payload]) -> Any:
        """Undoes `to_json` for a handler's result."""
        return self.from_json(value, self._types[handler.__qualname__]["return"], payloads)

    def to_json(self, value: object) -> tuple[Any, list[Bulk]]:
        """Returns a JSON value, in which each `Bulk` has become its index in the list.

        Raises:
            TypeError: the value cannot travel between ranks.
        """
        bulks: list[Bulk] = []

        def encode(other: object) -> object:
            match other:
                case Handle():
                    return self._held.number(other)
                case Bulk():
                    bulks.append(other)
                    return len(bulks) - 1
                case Message():
                    return other.SerializeToString().hex()
                case Sequence():  # Such as a message's repeated field.
                    return list(other)
            raise TypeError(f"{type(other)} cannot travel between ranks; use plain values")

        return msgspec.to_builtins(value, enc_hook=encode, str_keys=True), bulks

    def from_json(self, value: object, annotation: Any, payloads: Sequence[Payload] = ()) -> Any:
        """Undoes `to_json` for a value of the annotated type."""

        def decode(kind: Any, encoded: Any) -> object:
            if typing.get_origin(kind) is Handle:
                return self._held.twin(encoded)
            if kind is Bulk:
                return Bulk(payloads[encoded])
            return kind.FromString(bytes.fromhex(encoded))

        return msgspec.convert(value, annotation, dec_hook=decode, str_keys=True)
