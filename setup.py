"""Ships the schemas; everything else is configured in pyproject.toml."""

from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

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


setup(cmdclass={"build_py": BuildWithSchemas})
