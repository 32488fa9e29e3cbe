"""The counters, waits and hazards that the stand-in has seen in this process."""

import ctypes
import math
import os
import sys
import threading
from pathlib import Path
from typing import Final, NamedTuple

import click

from benchmarks.harness.standin.native import TORCH

HAZARD_LOG: Final = "STANDIN_HAZARDS"
"""Names a file to which hazards are appended at once, so that those of a killed process count."""
_INTERNAL: Final = (f"{TORCH}/", f"{Path(__file__).parent}/", "/learner_client/model/devices.py")


class Numbers(ctypes.Structure):
    """Counters and settings, over all devices. A test may write any of them."""

    _fields_ = tuple(
        (name, ctypes.c_double)
        for name in (
            "launches",  # kernels, copies and collectives
            "collectives",
            "to_host",  # bytes copied
            "to_device",
            "pageable",  # bytes of both directions that were not in pinned memory
            "memory",  # bytes allocated on the devices
            "peak",
            "pinned",  # bytes, in use or kept for reuse
            "devices_used",  # a bit for each device with a context, as after an allocation
            "pinned_rate",  # bytes per second
            "pageable_rate",
            "queue_depth",  # pending launches of a stream at which the host blocks
            "capacity",  # bytes of device memory
            "is_broken",  # 1 makes every operator raise
        )
    )


class Event(NamedTuple):
    """One observation.

    Attributes:
        kind: "wait" of the host for the device, "hazard" or "host collective".
        seconds: the length of a wait.
        place: the innermost file and line outside PyTorch and the library's wrapper of events.
        is_library: whether that place is in `learner_client`.
    """

    kind: str
    what: str
    seconds: float
    place: str
    is_library: bool
    is_main_thread: bool


numbers: Final = Numbers(pinned_rate=25e9, pageable_rate=5e9, queue_depth=1024, capacity=math.inf)
events: Final[list[Event]] = []


def hazards() -> list[str]:
    """Describes each race for memory, and each stray context, that a real device would have."""
    return sorted({f"{x.place}: {x.what}" for x in events if x.kind == "hazard"})


def check_hazards(log: Path) -> None:
    """Raises ClickException if any process with this `HAZARD_LOG` has had a hazard."""
    if log.exists():
        found = sorted(set(log.read_text().splitlines()))
        raise click.ClickException("\n".join(["the stand-in found hazards:", *found]))


def library_waits() -> list[Event]:
    """The times that `learner_client` has made the main thread wait for the device."""
    return [x for x in events if x.kind == "wait" and x.is_library and x.is_main_thread]


@ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_double)
def record_event(kind: bytes, what: bytes, seconds: float) -> None:
    """Is called by the C++ half, on the thread that has caused the event."""
    frame = sys._getframe()
    while frame.f_back and any(x in frame.f_code.co_filename for x in _INTERNAL):
        frame = frame.f_back
    parts = frame.f_code.co_filename.split("/")
    event = Event(
        kind.decode(),
        what.decode(),
        seconds,
        place=f"{'/'.join(parts[-2:])}:{frame.f_lineno}",
        is_library="learner_client" in parts,
        is_main_thread=threading.get_ident() == threading.main_thread().ident,
    )
    events.append(event)
    if event.kind == "hazard" and (log := os.environ.get(HAZARD_LOG)):
        with open(log, "a") as file:
            print(f"{event.place}: {event.what}", file=file)
