"""The values that a learner keeps of its fragments: in this process, or on an island's ranks.

Only the learner's carrier makes and reads them. All other code merely keeps them and passes them
back, so one process and an island follow the same rules for what to keep.
"""

from torch import Tensor

from decoupled_diloco.kernels import Floats


class Handle:
    """Stands for a value of which each rank keeps a share for as long as this object exists."""


class PublishedHandle(Handle):
    """Stands for a published copy. A rank's share is its range, in fp32 on the CPU."""


class ResidualHandle(Handle):
    """Stands for the codec's error in a push. A rank's share is its range, in fp32 on the CPU."""


type Published = Tensor | PublishedHandle
"""The published copy of a fragment. A tensor is fp32 [n] on the CPU, and is never modified."""

type Residual = Floats | ResidualHandle
"""The codec's error in a push. An array is fp32 [n]."""
