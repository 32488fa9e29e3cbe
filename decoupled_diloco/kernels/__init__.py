"""The arithmetic on whole fragments: codecs, sums, norms and the outer step.

No result depends on the number of threads. Only the results of `linalg` depend on the processor.
"""

from decoupled_diloco.kernels.backend import carry_over, copy, load, stream, use_threads
from decoupled_diloco.kernels.formats import Floats, Format, Kind
from decoupled_diloco.kernels.linalg import this_platform
from decoupled_diloco.kernels.vectors import Coded, Doubles, Sum, Term, Units, Vector, bytes_of

__all__ = [
    "Coded",
    "Doubles",
    "Floats",
    "Format",
    "Kind",
    "Sum",
    "Term",
    "Units",
    "Vector",
    "bytes_of",
    "carry_over",
    "copy",
    "load",
    "stream",
    "this_platform",
    "use_threads",
]
