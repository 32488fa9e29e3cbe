"""The values that a learner keeps of its fragments: in this process, or on an island's ranks.

Only the learner's carrier makes and reads them. All other code merely keeps them and passes them
back, so one process and an island follow the same rules for what to keep.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from decoupled_diloco.kernels import Floats
from learner_client.core.learner_core import AnswerPush, Stamp


class Handle[T]:
    """Stands for a value of which each rank keeps a share for as long as rank 0 keeps this object.

    Rank 0 makes an empty one, and passes it to a command that sets ``share`` on every rank.

    Attributes:
        share: this rank's share.
        number: names the value between the ranks, from the first command on.
    """

    share: T
    number: int | None = None

    def take(self) -> T:
        """Returns this rank's share, and keeps it no longer."""
        share = self.share
        del self.share
        return share


class PublishedHandle(Handle[Tensor]):
    """Stands for a published copy. A rank's share is its range, in fp32 on the CPU."""


type Published = Tensor | PublishedHandle
"""The published copy of a fragment. A tensor is fp32 [n] on the CPU, and is never modified."""

type Residual = Floats | Handle[Floats]
"""The codec's error in a push. An array is fp32 [n], and a rank's share is its range of that."""


@dataclass(slots=True, kw_only=True)
class Capture:
    """A copy of a fragment's local parameters.

    Attributes:
        stamp: identifies when the copy was made.
        may_be_kept: whether it may be retained, so that an update keeps the steps since. Every
            replica of an island then needs its own copy.
        num_readers: pushes that are reading it, and one more while it waits for its update. Its
            memory is reused only when this is 0.
        is_newest: False once a newer copy has replaced it.
        handle: in an island, it stands for the ranks' copies.
    """

    stamp: Stamp
    may_be_kept: bool = True
    num_readers: int = 0
    is_newest: bool = True
    handle: Handle[Any] = field(default_factory=Handle, compare=False)


@dataclass(slots=True, kw_only=True)
class HostCapture(Capture):
    """A copy in a reused host buffer.

    Attributes:
        vector: the part of it that holds the fragment, fp32.
        wait: blocks until ``vector`` is complete. None if the copy was synchronous.
    """

    buffer: Tensor
    vector: Tensor
    wait: Callable[[], None] | None = None


class Kept(NamedTuple):
    """The work that an update keeps: whatever has changed since the ``reference``.

    Attributes:
        since: the reference's stamp. Its local step is 0 for a published copy.
        reference: a pushed copy, or the published copy that was written last.
    """

    since: Stamp
    reference: Capture | Published


@dataclass(frozen=True, slots=True, kw_only=True)
class PushWork:
    """The inputs of one push.

    Attributes:
        answer: pull, stamp and counters.
        capture: the copy of the local parameters. The caller must release it.
        base: published copy that the outer gradient is computed against.
    """

    answer: AnswerPush
    capture: Capture
    base: Published
