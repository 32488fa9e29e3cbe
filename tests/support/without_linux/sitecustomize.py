"""On the PYTHONPATH, this hides what macOS lacks from this project's packages.

Other libraries still see Linux, because they were built for it.
"""

import mmap
import os
import signal
import socket
import sys
import tempfile
from types import ModuleType

_OURS = ("decoupled_diloco", "diloco_fleet", "learner_client", "synchronizer_server")
_LINUX_ONLY = (
    "fdatasync", "sched_", "posix_fa", "memfd_", "eventfd", "pidfd_", "pipe2", "O_TMPFILE",
    "sigwaitinfo", "sigtimedwait", "MADV_HUGEPAGE", "TCP_KEEPIDLE", "TCP_USER_TIMEOUT",
    "AF_NETLINK", "MSG_NOSIGNAL",
)  # fmt: skip


def _is_ours():
    """Whether the nearest caller outside the standard library belongs to this project."""
    frame = sys._getframe(2)
    while frame is not None:
        # A library of one file has no package.
        name = frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")
        package = name.partition(".")[0]
        if package == "importlib" or (package and package not in sys.stdlib_module_names):
            return package in _OURS
        frame = frame.f_back
    return False


class _Module(ModuleType):
    def __getattribute__(self, name):
        if name == "platform" and (sys._getframe(1).f_globals.get("__package__") or "").startswith(
            _OURS
        ):
            return "darwin"
        if (name == "O_DIRECT" or name.startswith(_LINUX_ONLY)) and _is_ours():
            raise AttributeError(name)
        return super().__getattribute__(name)


def _hide_files(event, arguments):
    is_hidden = event in ("open", "os.listdir") and str(arguments[0]).startswith(("/proc", "/sys"))
    if is_hidden and _is_ours():
        raise FileNotFoundError(arguments[0])


for module in (mmap, os, signal, socket, sys):
    module.__class__ = _Module
sys.addaudithook(_hide_files)

# tempfile looks for O_TMPFILE only once, for whichever package imports it first.
tempfile._O_TMPFILE_WORKS = False
