"""Attaches the fleet to a trainer's library once the script imports it.

Python runs this file at the start of every process of a learner, so it reaches the ranks behind
torchrun or a shell. Some of those processes never train, so it imports only the standard library.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import os
import sys
from collections.abc import Sequence
from types import ModuleType

_HUGGING_FACE = {
    "transformers.training_args": "attach_training_arguments",
    "transformers.trainer": "attach_hugging_face",
}
_HOOKS = {
    "huggingface": _HUGGING_FACE,
    "trl": _HUGGING_FACE,
    "lightning": {
        "lightning.pytorch": "attach_lightning",
        "pytorch_lightning": "attach_lightning",
        "lightning.fabric": "attach_fabric",
        "lightning_fabric": "attach_fabric",
    },
    "torchtitan": {"torchtitan.config.manager": "attach_torchtitan"},
}
"""By integration and module, the function of `attaching` that receives the imported module."""


class _AfterImport:
    """A finder that lets the other finders load a module, and then calls its hook."""

    def __init__(self, hooks: dict[str, str]) -> None:
        self._hooks = hooks

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in self._hooks:
            return None
        others = (x for x in sys.meta_path if x is not self and hasattr(x, "find_spec"))
        spec = next(filter(None, (x.find_spec(name, path, target) for x in others)), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_attach(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # The modules of a zip file share one loader.
                attaching = importlib.import_module("learner_client.integrations.attaching")
                getattr(attaching, self._hooks[name])(module)

        spec.loader.exec_module = execute_and_attach  # type: ignore[method-assign]
        return spec


def _run_hidden_sitecustomize() -> None:
    """Runs the environment's own file of this name, which this one hides."""
    here = os.path.dirname(os.path.realpath(__file__))
    others = [x for x in sys.path if os.path.realpath(x) != here]
    spec = importlib.machinery.PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _AfterImport(_HOOKS.get(os.environ.get("DILOCO_INTEGRATION", ""), {})))
    _run_hidden_sitecustomize()
