"""Builds the C kernels and ships the schemas; everything else is configured in pyproject.toml.

Where the kernels cannot be compiled, the package is installed with its NumPy kernels alone.
With ``REQUIRE_C_KERNELS=1`` in the environment, the build fails instead.
"""

import os
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py

_FOLDER = "decoupled_diloco/kernels"
_SCHEMAS = Path("protos")


class BuildWithSchemas(build_py):
    """Puts each schema beside its generated modules, for clients in other languages."""

    def run(self) -> None:
        """Copies the packages, and then the schemas."""
        super().run()
        if not self.editable_mode:
            for schema in _SCHEMAS.rglob("*.proto"):
                self.copy_file(str(schema), str(self.build_lib / schema.relative_to(_SCHEMAS)))

    def get_source_files(self) -> list[str]:
        """Returns the files that a source distribution needs for this command."""
        return [*super().get_source_files(), *map(str, _SCHEMAS.rglob("*.proto"))]


setup(
    cmdclass={"build_py": BuildWithSchemas},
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
                "-fno-math-errno",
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
