"""Tells a mutant that is out of date from one that a test has caught.

A mutant that names something which no longer exists fails every test, and so proves nothing.
"""

import contextlib
import sys
from collections.abc import Collection, Iterator
from types import CodeType

STALE = (AttributeError, ImportError, NameError, TypeError)
"""The errors of code that does not fit its surroundings."""

_TOOL_ID = 4  # Python reserves it for no kind of tool.


@contextlib.contextmanager
def refusing_stale_code(paths: Collection[str]) -> Iterator[None]:
    """Fails at the end if a `STALE` error has arisen in these files, even if it was handled."""
    found = []

    def on_raised(code: CodeType, _offset: int, error: BaseException) -> None:
        # Python tries out annotations whose names are not defined yet.
        is_watched = code.co_filename in paths and code.co_name != "__annotate__"
        if is_watched and isinstance(error, STALE):
            found.append(f"{code.co_qualname} raised {error!r}")

    monitoring = sys.monitoring
    monitoring.use_tool_id(_TOOL_ID, "mutants")
    monitoring.register_callback(_TOOL_ID, monitoring.events.RAISE, on_raised)
    monitoring.set_events(_TOOL_ID, monitoring.events.RAISE)
    try:
        yield
    finally:
        monitoring.free_tool_id(_TOOL_ID)
    assert not found, f"the mutant is out of date, because {found[0]}"
