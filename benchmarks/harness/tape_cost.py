"""Measures, within a synchronizer, the processor time that its tape takes.

Every way into the recording is timed by its thread's clock, system calls included. What the timing
itself takes is measured at every call, around a function that does nothing.
"""

import atexit
import json
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from synchronizer_server.tape.recording import TapeSession, TapeWriter


def _nothing() -> None:
    pass


def install(result: Path) -> None:
    """Times the tape from the first report on; writes seconds by name at the end of the process."""
    seconds: dict[str, float] = {}
    calls: Counter[str] = Counter()
    span: list[float] = []

    def timed(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        seconds[name] = 0.0

        def wrapper(*args: object, **kwargs: object) -> object:
            if name == "cut" and span:
                span[1] = time.process_time()
            elif name == "reported" and not span:
                span.extend([time.process_time()] * 2)
            time.thread_time()  # the first reading after a pause is slower than the others
            before = time.thread_time()
            _nothing()
            began = time.thread_time()
            value = method(*args, **kwargs)
            ended = time.thread_time()
            if span:
                seconds[name] += (ended - began) - (began - before)
                calls[name] += 1
            return value

        return wrapper

    ways = [(TapeSession, x) for x in ("observe", "reported", "on_trace", "cut", "_gather")]
    for cls, name in (*ways, (TapeWriter, "write")):
        setattr(cls, name, timed(name, getattr(cls, name)))
    atexit.register(
        lambda: result.write_text(
            json.dumps({"tape_s": seconds, "calls": calls, "all_s": span[1] - span[0]})
        )
    )
