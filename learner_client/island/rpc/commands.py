"""Turns a method call on rank 0 into the same call on the other ranks.

A command is declared by the method that handles it. Every rank builds the same objects and
registers their methods, and rank 0 sends a command by naming its own method::

    calls.jobs.add(shares.digest)               # on every rank
    digests = calls.run(shares.digest, number)  # on rank 0

mypy therefore checks the arguments and the reply against the handler. The same annotations say how
they travel; see `json_forms`.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from decoupled_diloco.codecs import Payload
from learner_client.island.rpc.json_forms import form_of


class Request(NamedTuple):
    """A command as it travels: its handler's qualified name, and JSON arguments by name."""

    name: str
    arguments: dict[str, Any]


class Command:
    """One handler, and the conversions of its arguments and its reply. See `Commands`."""

    def __init__(self, handler: Callable[..., Any], *, num_local: int, has_reply: bool) -> None:
        annotations = typing.get_type_hints(handler)
        sent_names = list(inspect.signature(handler).parameters)[num_local:]
        self._handler = handler
        self._forms = {name: form_of(annotations[name]) for name in sent_names}
        self.reply = form_of(annotations["return"] if has_reply else None)

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Request:
        """Returns the request that calls the handler with these arguments."""
        # Not strict, because the remaining parameters come by keyword or have defaults.
        given = dict(zip(self._forms, args, strict=False), **kwargs)
        payloads: list[Payload] = []
        arguments = {name: self._forms[name].encode(given[name], payloads) for name in given}
        assert not payloads, "a rank's payloads are sent with Calls.scatter"
        return Request(self._handler.__qualname__, arguments)

    def execute(self, request: Request, *local: object) -> Any:  # noqa: ANN401 - the handler's result
        """Calls the handler with ``local`` and then the arguments of a request."""
        sent = {name: self._forms[name].decode(x, []) for name, x in request.arguments.items()}
        return self._handler(*local, **sent)


class Commands:
    """This rank's handlers for one kind of command.

    Args:
        num_local: how many leading arguments each rank supplies itself.
        has_reply: whether the handlers' results travel back to rank 0.

    Attributes:
        by_name: each command under the name that its requests carry.
    """

    def __init__(self, *, num_local: int = 0, has_reply: bool = True) -> None:
        self._num_local = num_local
        self._has_reply = has_reply
        self.by_name: dict[str, Command] = {}

    def add(self, *handlers: Callable[..., object]) -> None:
        """Registers methods. Each replaces the same method of an earlier object.

        Raises:
            TypeError: an argument or the reply has a type that cannot travel.
        """
        for handler in handlers:
            self.by_name[handler.__qualname__] = Command(
                handler, num_local=self._num_local, has_reply=self._has_reply
            )

    def find(self, handler: Callable[..., object]) -> Command:
        """Returns a registered method's command, so that any other fails before it is sent."""
        return self.by_name[handler.__qualname__]
