"""Continues the scripts that a release has interrupted; see record_scripts.py."""

import shutil
from pathlib import Path

from tests.compatibility import record_scripts as scripts
from tests.compatibility.versions import NEWEST, in_ci, recorded, unpack

RELEASES = in_ci("0.5.0", NEWEST, first="0.5.0")


def assert_completes_the_epoch(release, script, record: str, folder: Path) -> None:
    """Continues a script whose position is only in the ``store``, or only in the ``checkpoint``."""
    seen = unpack(recorded(release) / f"scripts/{script.__name__}.tar.xz", folder)["seen"]
    if record == "store":
        shutil.rmtree(folder / "checkpoints")
    else:
        (folder / "store/group-000/positions.json").unlink()
    rest = scripts.finish(script, folder, scripts.NUM_SAMPLES - len(seen))
    assert sorted(seen + rest) == list(range(scripts.NUM_SAMPLES))
