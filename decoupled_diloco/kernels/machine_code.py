"""Keeps the machine code of `loops` in a file, and loads it without importing Numba.

Numba's own cache costs each process a second of imports. It also suits only one model of processor,
and must be writable, so an image could not carry it.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import importlib
import logging
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import llvmlite
from llvmlite import binding as llvm

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.files import write_file

logger = logging.getLogger(__name__)

_HERE: Final = Path(__file__).parent
_SOURCES: Final = (
    "formats.py",
    "lanes.py",
    "loops.py",
    "machine_code.py",
    "shortcuts.py",
    "tiles.py",
)
_CHECKSUM_BYTES: Final = 32
_LONGEST_WAIT_S: Final = 600.0
"""On a crowded machine, the process that compiles gets only a small share of the cores."""

_AVX2: Final = ("avx2", "bmi", "bmi2", "f16c", "fma", "lzcnt", "movbe")
_AVX512: Final = (*_AVX2, "avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl")
_TARGETS: Final[dict[str, tuple[str, ...]]] = (
    {"x86-64-v4": _AVX512, "x86-64-v3": _AVX2, "x86-64": ()}
    if llvm.get_process_triple().startswith("x86_64")
    else {"generic": ()}
)
"""LLVM's families of processors with the features that each needs, the fastest first."""

_WORD: Final = ctypes.c_int64
_ARGUMENTS: Final[dict[str, list[Any]]] = {
    "combine": [_WORD] * 13,
    "outer_step": [*[ctypes.c_double] * 3, *[_WORD] * 17],
    "carry_over": [_WORD] * 2,
    "stream_all": [_WORD] * 2,
}
"""The signatures in `loops`, with each tuple written out."""


class Loops:
    """The compiled functions of `loops`. They release the GIL, and take tuples written out.

    Args:
        target: one of the `usable_targets`; by default the fastest.
    """

    def __init__(self, target: str = "") -> None:
        target = target or usable_targets()[0]
        self._engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), _machine(target))
        self._engine.add_object_file(llvm.ObjectFileRef.from_data(_code_for(target)))
        self._engine.finalize_object()
        self.combine = self._function("combine")
        self.outer_step = self._function("outer_step")
        self.carry_over = self._function("carry_over")
        self.stream_all = self._function("stream_all")

    def _function(self, name: str) -> Callable[..., bool]:
        # Numba passes pointers to the result and to an exception first, and returns a status.
        pointer = ctypes.POINTER(_WORD)
        signature = ctypes.CFUNCTYPE(ctypes.c_int32, pointer, pointer, *_ARGUMENTS[name])
        function = signature(self._engine.get_function_address(name))
        vars(function)["engine"] = self._engine  # It owns the code's memory.

        def call(*arguments: float) -> bool:
            result = _WORD()
            status = function(result, _WORD(), *arguments)
            assert status == 0, f"the loop {name} raised an exception"
            return bool(result)

        return call


def usable_targets() -> list[str]:
    """Returns the targets whose code this processor can run, the fastest first."""
    return [
        target
        for target, features in _TARGETS.items()
        if all(llvm.get_host_cpu_features().get(x) for x in features)
    ]


def fill_cache() -> None:
    """Compiles for every processor of this architecture, as the build of an image does."""
    for target in _TARGETS:
        _code_for(target)


def _code_for(target: str) -> bytes:
    """Returns an object file. Without a cached one, that takes a few seconds."""
    identity = hashlib.sha256(f"{llvm.get_process_triple()} {llvmlite.__version__}".encode())
    for source in _SOURCES:
        identity.update((_HERE / source).read_bytes())
    name = f"loops-{target}-{identity.hexdigest()[:16]}.bin"
    paths = [folder / name for folder in _cache_folders()]
    if code := _read_cached(paths):
        return code
    # A fleet's processes start together, and would take minutes if each compiled for itself.
    with _turn_to_compile():
        return _read_cached(paths) or _compile_and_cache(target, paths)


@contextlib.contextmanager
def _turn_to_compile() -> Iterator[None]:
    """Waits for any other process that compiles, unless it is stuck or there are no locks."""
    deadline = time.monotonic() + _LONGEST_WAIT_S
    with (_HERE / "loops.py").open("rb") as source:
        while _is_locked_by_another(source.fileno()) and time.monotonic() < deadline:
            time.sleep(0.1)
        yield


def _is_locked_by_another(descriptor: int) -> bool:
    """Takes the lock if it is free."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _read_cached(paths: list[Path]) -> bytes | None:
    for path in paths:
        with contextlib.suppress(OSError):
            stored = path.read_bytes()
            if stored == _with_checksum(code := stored[_CHECKSUM_BYTES:]):
                return code
    return None


def _compile_and_cache(target: str, paths: list[Path]) -> bytes:
    logger.info("compiling the kernels, which takes several seconds after an installation")
    code = _compile(target)
    for path in paths:
        with contextlib.suppress(OSError, DilocoError):
            path.parent.mkdir(parents=True, exist_ok=True)
            write_file(path, _with_checksum(code))
            return code
    logger.warning(
        "every start compiles the kernels again; set XDG_CACHE_HOME to a writable folder"
    )
    return code


def _cache_folders() -> Iterator[Path]:
    yield _HERE / "__pycache__"
    users = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    if users.is_absolute():  # A user may have no home.
        yield users / "decoupled-diloco"


def _with_checksum(code: bytes) -> bytes:
    return hashlib.sha256(code).digest() + code


def _compile(target: str) -> bytes:
    config = vars(importlib.import_module("numba").config)
    # A user may have switched Numba off for other code, but these loops cannot be interpreted.
    # The vectorizers would choose instructions for this processor instead of the target.
    needed = dict.fromkeys(("DISABLE_JIT", "LOOP_VECTORIZE", "SLP_VECTORIZE"), False)
    before = {name: config[name] for name in needed}
    config.update(needed)
    try:
        loops = importlib.import_module("decoupled_diloco.kernels.loops")
    finally:
        config.update(before)
    linked = llvm.parse_assembly("")
    for name in _ARGUMENTS:
        (compiled,) = getattr(loops, name).overloads.values()
        module = llvm.parse_assembly(compiled.library.get_llvm_str())
        module.get_function(compiled.fndesc.mangled_name).name = name
        linked.link_in(module)
    return bytes(_machine(target).emit_object(linked))


def _machine(target: str) -> Any:  # noqa: ANN401 - llvmlite has no types
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    family = llvm.Target.from_triple(llvm.get_process_triple())
    return family.create_target_machine(cpu=target, opt=3, jit=True)
