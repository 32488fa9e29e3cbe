"""Installs the stand-in right after the import of torch. Other processes stay without torch."""

import importlib
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

PACKAGE = "benchmarks.harness.standin"


class InstallAfterTorch:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "torch" or PACKAGE in sys.modules:
            return None
        spec = PathFinder.find_spec(name)
        load = spec.loader.exec_module

        def load_and_install(module: ModuleType) -> None:
            load(module)
            # The checkout comes last, so that it does not hide an installed wheel.
            sys.path.append(str(Path(__file__).parents[4]))
            importlib.import_module(PACKAGE).install(os.environ["STANDIN_DEVICE"])

        spec.loader.exec_module = load_and_install
        return spec


sys.meta_path.insert(0, InstallAfterTorch())
