"""Builds the C kernels; everything else is configured in pyproject.toml.

Where they cannot be compiled, the package is installed without them and uses its NumPy kernels.
With ``REQUIRE_C_KERNELS=1`` in the environment, the build fails instead.
"""

import os
from pathlib import Path

from setuptools import Extension, setup

_FOLDER = "protos/decoupled_diloco/kernels"

setup(
    ext_modules=[
        Extension(
            "decoupled_diloco.kernels._native",
            sources=[f"{_FOLDER}/{name}.c" for name in ("kernels", "matrices", "module")],
            depends=sorted(map(str, Path(_FOLDER).glob("*.h"))),
            # A fused multiply-add rounds once instead of twice, and would change the results.
            # Python's own -g tracks every variable of the inlined loops, which is slow to compile.
            extra_compile_args=[
                "-O3",
                "-ffp-contract=off",
                "-fno-trapping-math",
                "-fno-wrapv",
                "-g1",
            ],
            py_limited_api=True,
            optional=os.environ.get("REQUIRE_C_KERNELS") != "1",
        )
    ],
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
