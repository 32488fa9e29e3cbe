"""Events that any thread can use or drop without touching another device.

CUDA creates a context of about 500 MiB on a thread's current GPU when that thread records, queries,
awaits or frees a ``torch.Event``. A script need not have selected its model's GPU, and the garbage
collector runs on its threads too.
"""

from __future__ import annotations

import functools
import time
from typing import Final

import torch

_POLL_S: Final = 0.002


class StreamEvent:
    """The end of the work that a stream has been given so far."""

    def __init__(self, stream: torch.Stream) -> None:
        module = torch.get_device_module(stream.device)
        self._selected = functools.partial(module.device, stream.device_index)
        with self._selected():
            self._event = stream.record_event()

    def has_passed(self) -> bool:
        """Whether the device has done that work."""
        with self._selected():
            return self._event.query()

    def wait(self) -> None:
        """Returns as soon as the event has passed."""
        with self._selected():
            if not self._event.query():
                self._event.synchronize()

    def sleep(self) -> None:
        """Waits on a background thread, where `wait` would keep a core busy."""
        while not self.has_passed():
            time.sleep(_POLL_S)

    def precede(self, stream: torch.Stream) -> None:
        """Makes a stream's further work wait for the event. The host does not wait."""
        with self._selected():
            stream.wait_event(self._event)

    def __del__(self) -> None:
        try:
            with self._selected():
                del self._event
        except Exception:
            pass  # The device has failed, or this process is a fork or is exiting.
