"""A connection to an in-memory lease store or membership that can be made to fail."""

from enum import Enum, auto
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason


class Reachability(Enum):
    UP = auto()
    CUT = auto()
    """Requests do not arrive."""
    MUTE = auto()
    """Requests take effect, but their answers are lost."""


class LossyLink:
    """Forwards the calls of a client. Set ``link`` to inject failures."""

    def __init__(self, client: Any) -> None:
        self._client, self.server = client, client.server
        self.link = Reachability.UP

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **options: object) -> object:
            lost = DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "the lease store does not answer")
            if self.link is Reachability.CUT:
                raise lost
            try:
                return await getattr(self._client, name)(*args, **options)
            finally:  # an error response is lost too
                if self.link is Reachability.MUTE:
                    raise lost

        return call
