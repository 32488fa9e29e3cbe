"""Runs a Python command line in a forked process as a new interpreter would."""

import atexit
import contextlib
import ctypes
import functools
import importlib
import io
import multiprocessing.process
import os
import runpy
import signal
import sys
import tempfile
import threading
from collections.abc import Hashable, Sequence
from pathlib import Path
from types import ModuleType
from typing import NoReturn

from tests.support.forking.programs import (
    COMMANDS,
    GRPC_DEFAULTS,
    STARTUP,
    WRAPPERS,
    is_forkable,
    parse,
    python_path,
    runs_this_tree,
    server_key,
)

_INSTALLED = sys.path[1:]
_real_execvp = os.execvp


def prepare(command: Sequence[str]) -> None:
    """Sets the state that an interpreter derives from its command line and its environment."""
    program = parse(command)
    _set_command_line(command)
    sys.orig_argv, sys.argv = list(command), [program.name, *program.arguments]
    sys.path[:] = [*map(os.path.abspath, python_path(os.environ)), *_INSTALLED]
    if "P" not in program.flags and not os.environ.get("PYTHONSAFEPATH"):
        first = Path.cwd() if "m" in program.flags else Path(program.name).resolve().parent
        sys.path.insert(0, str(first))
    sys.modules.pop(program.name, None)  # It runs as __main__, and runpy warns of a second copy.
    if runs_this_tree(os.environ):
        os.environ.update(GRPC_DEFAULTS | dict(os.environ))
    importlib.invalidate_caches()
    sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    _open_streams(unbuffered="u" in program.flags or bool(os.environ.get("PYTHONUNBUFFERED")))
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    tempfile.tempdir = None
    multiprocessing.process.ORIGINAL_DIR = os.getcwd()
    sys.modules["numpy.random"].seed()
    sys.modules["torch"].default_generator.seed()
    if str(STARTUP) in python_path(os.environ):
        startup = runpy.run_path(str(STARTUP / "sitecustomize.py"))
        startup["shorten_tracebacks"]()
        if startup["LOOPBACK_VARIABLE"] in os.environ:
            startup["keep_stores_on_loopback"](sys.modules["torch.distributed"])
    is_wrapper = program.name in WRAPPERS
    os.execvp = functools.partial(_execvp, server_key(os.environ)) if is_wrapper else _real_execvp


def run(command: Sequence[str]) -> NoReturn:
    """Runs the program, and then the interpreter's shutdown."""
    program, code = parse(command), 0
    try:
        if "m" in program.flags:
            runpy._run_module_as_main(program.name)
        else:
            script, main = Path(program.name).absolute(), sys.modules["__main__"]
            main.__file__ = str(script)
            exec(compile(script.read_bytes(), script, "exec", dont_inherit=True), vars(main))
    except SystemExit as end:
        code = 0 if end.code is None else end.code
        if not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
            code = 1
    except BaseException as error:
        error.__traceback__ = error.__traceback__.tb_next
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error, error.__traceback__
        sys.excepthook(type(error), error, error.__traceback__)
        if isinstance(error, KeyboardInterrupt):
            _die_of_interrupt()
        code = 1
    if program.name in COMMANDS + WRAPPERS:
        # Freeing torch's modules takes a second. Scripts do it, since they may fail in just that.
        _run_exit_handlers()
        os._exit(code)
    # SystemExit would unwind into the caller of execvp, which must never run again.
    ctypes.pythonapi.Py_Exit(code)


def _execvp(key: Hashable, file: str, command: Sequence[str]) -> NoReturn:
    """Keeps torch loaded when a wrapper executes a learner."""
    has_same_key = key == server_key(os.environ)
    if not has_same_key or not is_forkable(command, os.environ, os.getcwd(), has_server=True):
        _real_execvp(file, command)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # The listing includes its own descriptor.
            if not os.get_inheritable(descriptor):
                os.close(descriptor)
    prepare(command)
    run(command)


def _set_command_line(command: Sequence[str]) -> None:
    """Overwrites ``/proc/self/cmdline``, by which tests find the processes of a fleet."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end in proc(5)
    text = b"\0".join(map(os.fsencode, command)).ljust(end - start, b"\0")
    ctypes.memmove(start, text, end - start - 1)


def _open_streams(*, unbuffered: bool) -> None:
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        raw, old = io.FileIO(number, "w" if number else "r", closefd=False), getattr(sys, name)
        raw.name = f"<{name}>"
        if name == "stdin":
            binary = io.BufferedReader(raw)
        else:
            binary = raw if unbuffered else io.BufferedWriter(raw)
        by_line = not unbuffered and (name == "stderr" or raw.isatty())
        stream = io.TextIOWrapper(
            binary, old.encoding, old.errors, "\n", line_buffering=by_line, write_through=unbuffered
        )
        stream.mode = old.mode
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _run_exit_handlers() -> None:
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # Its reader may be gone.
            stream.flush()


def _die_of_interrupt() -> None:
    _run_exit_handlers()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
