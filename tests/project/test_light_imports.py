"""The pure modules need no heavy library. `make lint` checks the other import rules."""

from __future__ import annotations

import subprocess
import sys


def test_layout_and_core_are_usable_without_torch_and_grpc():
    code = (
        "import sys; sys.modules['torch'] = sys.modules['grpc'] = None; "
        "import decoupled_diloco.layout, decoupled_diloco.settings, "
        "decoupled_diloco.values.versions, synchronizer_server.core.synchronizer"
    )
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
