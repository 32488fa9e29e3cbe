"""Records a store whose newest records have their departed learners in a file of their own.

    .venv/bin/python -m tests.compatibility.record_departed

The files must open with every later version, so run it only to add to them.
"""

import contextlib
import tempfile
from pathlib import Path

from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.record_json import record_to_json
from tests.compatibility.versions import pack
from tests.support.synchronizer.store_scenario import RUN, begin, departed, rounds, rounds_with

DEPARTED = Path(__file__).with_name("format-5") / "departed.tar.xz"

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        with contextlib.closing(DiskStore(Path(name, "store"), RUN)) as store:
            record = rounds_with(store, rounds(store, begin(store), 2), 2, departed("b", "c"))
        Path(name, "readings.json").write_text(record_to_json(record))
        pack(Path(name), DEPARTED)
