"""Records a store and a snapshot with record files of format 5, which name no files of the log.

    .venv/bin/python -m tests.compatibility.record_range_log

The files must open with every later version, so run it only to add to them.
"""

import json
from pathlib import Path

from tests.compatibility.record_logs import record_store

RANGE_LOG = Path(__file__).with_name("format-5")

if __name__ == "__main__":
    readings = record_store(RANGE_LOG)
    (RANGE_LOG / "readings.json").write_text(json.dumps(readings, indent=1) + "\n")
