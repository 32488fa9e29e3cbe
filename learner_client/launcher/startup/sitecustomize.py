"""Prepares a process of a user's command.

It attaches the fleet to a trainer's library, keeps a local island's stores on loopback, and prints
the library's own faults without a traceback.

Python runs this file at the start of every process of a learner, so it reaches the ranks behind
torchrun or a shell. Some of those processes never train, so it imports only the standard library.
"""

import contextlib
import importlib
import importlib.machinery
import importlib.util
import os
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType, TracebackType

LOOPBACK_VARIABLE = "_DILOCO_LOOPBACK"
"""Is set if all ranks are on this machine."""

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

    def __init__(self, hooks: dict[str, Callable[[ModuleType], None]]) -> None:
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
                self._hooks[name](module)

        spec.loader.exec_module = execute_and_attach  # type: ignore[method-assign]
        return spec


def _attach(function: str, module: ModuleType) -> None:
    getattr(importlib.import_module("learner_client.integrations.attaching"), function)(module)


def keep_stores_on_loopback(distributed: ModuleType) -> None:
    """Makes each ``TCPStore`` that is named by a loopback address listen only there.

    torch ignores the name and listens on all interfaces, unless it is given a socket. No launcher
    has an option for that.
    """
    if not distributed.is_available():
        return
    create = distributed.TCPStore.__init__

    def create_on_loopback(
        store: object,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        *more: object,
        **options: object,
    ) -> None:
        if is_master and options.get("master_listen_fd") is None:
            # If the port is taken, torch shares this process's server there, or reports the error.
            with contextlib.suppress(OSError):
                if (host := socket.gethostbyname(host_name)).startswith("127."):
                    server = socket.create_server((host, int(port)))
                    port = server.getsockname()[1]
                    options["master_listen_fd"] = server.detach()
        create(store, host_name, port, world_size, is_master, *more, **options)

    distributed.TCPStore.__init__ = create_on_loopback


def shorten_tracebacks() -> None:
    """Prints only the last line for a permanent fault of the run, such as a revoked code.

    Its message has the cause and the remedy. A `UsageError` keeps its traceback, which shows the
    line of the script.
    """
    print_whole = sys.excepthook

    def print_error(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        errors = sys.modules.get("decoupled_diloco.errors")
        is_permanent = getattr(error, "is_permanent", False)
        if errors and is_permanent and not isinstance(error, errors.UsageError):
            sys.stderr.write(f"{kind.__name__}: {error}\n")
        else:
            print_whole(kind, error, trace)

    sys.excepthook = print_error


def _install_hooks() -> None:
    functions = _HOOKS.get(os.environ.get("DILOCO_INTEGRATION", ""), {})
    hooks: dict[str, Callable[[ModuleType], None]] = {
        name: partial(_attach, function) for name, function in functions.items()
    }
    if LOOPBACK_VARIABLE in os.environ:
        hooks["torch.distributed"] = keep_stores_on_loopback
    sys.meta_path.insert(0, _AfterImport(hooks))


def _run_hidden_sitecustomize() -> None:
    """Runs the environment's own file of this name, which this one hides."""
    here = os.path.dirname(os.path.realpath(__file__))
    others = [x for x in sys.path if os.path.realpath(x) != here]
    spec = importlib.machinery.PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    _install_hooks()
    shorten_tracebacks()
    _run_hidden_sitecustomize()
