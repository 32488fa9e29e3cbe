"""Builds and loads the C++ half of the stand-in."""

import ctypes
import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import click
import torch

TORCH: Final = Path(torch.__file__).parent
_SOURCES: Final = Path(__file__).with_name("csrc")
_TORCH_RELEASE: Final = "2.13"


class UnavailableError(click.ClickException):
    """This machine cannot build the stand-in."""


@functools.cache
def build() -> Path:
    """Returns the compiled library, which is kept in the user's cache.

    Raises:
        UnavailableError: g++ is missing, or torch is not the release whose internals this uses.
    """
    if sys.platform != "linux" or not torch.__version__.startswith(f"{_TORCH_RELEASE}."):
        raise UnavailableError(
            f"the stand-in device needs Linux and torch {_TORCH_RELEASE}, "
            f"not {torch.__version__}; use the pinned one"
        )
    sources = b"".join(x.read_bytes() for x in sorted(_SOURCES.glob("*.[ch]*")))
    key = hashlib.sha256(sources + torch.__version__.encode()).hexdigest()[:16]
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "diloco-standin")
    folder.mkdir(parents=True, exist_ok=True)
    target = folder / f"{key}.so"
    with target.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            _compile(target)
    return target


def _compile(target: Path) -> None:
    if shutil.which("g++") is None:
        raise UnavailableError("the stand-in device needs a C++ compiler; install g++")
    partial = target.with_suffix(".partial")
    flags = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-I{TORCH}/include", f"-L{TORCH}/lib"]
    command = ["g++", *flags, _SOURCES / "standin.cpp", "-lc10", "-ltorch_cpu", "-o", partial]
    subprocess.run(command, check=True)
    partial.rename(target)


@functools.cache
def library() -> ctypes.CDLL:
    """The functions that csrc/standin.cpp exports."""
    loaded = ctypes.CDLL(build())
    loaded.busy.argtypes = [ctypes.c_double]
    loaded.set_default_generator.argtypes = [ctypes.c_void_p]
    loaded.resize_storage.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    loaded.resize_storage.restype = ctypes.c_bool
    return loaded


def busy(seconds: float) -> None:
    """Queues a kernel that takes this long on the current stream, and returns at once."""
    library().busy(seconds)
