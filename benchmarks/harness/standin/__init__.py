"""A strict, simulated accelerator for a CPU build of PyTorch. See README.md in this folder."""

from benchmarks.harness.standin.installation import install, variables
from benchmarks.harness.standin.native import build, busy
from benchmarks.harness.standin.observations import events, hazards, library_waits, numbers

__all__ = ["build", "busy", "events", "hazards", "install", "library_waits", "numbers", "variables"]
