"""The arithmetic on whole fragments: codecs, sums, norms and the outer step.

It runs in a C extension, or in NumPy where the package was installed without a compiler. Both give
the same bits on every processor and with any number of threads.
"""

from decoupled_diloco.kernels.backend import (
    IMPLEMENTATION,
    NUMPY_REMEDY,
    carry_over,
    copy,
    this_platform,
    use_threads,
)
from decoupled_diloco.kernels.formats import Floats, Format, Kind
from decoupled_diloco.kernels.vectors import Coded, Doubles, Sum, Term, Units, Vector, bytes_of

__all__ = [
    "IMPLEMENTATION",
    "NUMPY_REMEDY",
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
    "this_platform",
    "use_threads",
]
