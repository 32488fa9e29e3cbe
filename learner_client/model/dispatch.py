"""Intercepts PyTorch's operations, for which it has only a private base class."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from learner_client.private_names import private_name

Handler = Callable[[Any, tuple[Any, ...], dict[str, Any]], object]
"""Called with an operation and its positional and keyword arguments. Returns its result."""


def intercepting(
    handler: Handler, *, without: str
) -> contextlib.AbstractContextManager[object] | None:
    """Returns a context in which a handler runs all operations of this thread.

    If PyTorch lacks the means, it warns of the consequence ``without`` and returns None.
    """
    base = private_name("torch.utils._python_dispatch:TorchDispatchMode", without=without)
    if base is None:
        return None

    class Mode(base):  # type: ignore[misc, valid-type]
        def __torch_dispatch__(
            self,
            func: object,
            types: object,
            args: tuple[Any, ...] = (),
            kwargs: dict[str, Any] | None = None,
        ) -> object:
            return handler(func, args, kwargs or {})

    return Mode()
