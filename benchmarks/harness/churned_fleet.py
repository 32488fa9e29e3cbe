"""`diloco run` to its end, with learners killed at given global steps.

The scenarios of `diloco chaos` last for a time. A comparison of quality needs a run that ends with
its schedule of learning rates, and as many kills on a slow machine as on a fast one.
"""

import os
import random
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final

from benchmarks.harness.process import Process, start_run
from decoupled_diloco.config.fields import toml_value
from diloco_fleet.report.records import last_round
from diloco_fleet.run_files import RunFiles, read_fleet

_PATIENCE_S: Final = 600.0


def run_fleet(
    files: RunFiles, settings: Mapping[str, Mapping[str, object]], kills: Sequence[int], seed: int
) -> None:
    """Runs a fleet in a folder that holds nothing, or a corpus.

    Args:
        files: the run directory.
        settings: by section. The recipe is classic unless they give another.
        kills: global steps at which one of the latest contributors gets SIGKILL; put off while
            there is only one.
        seed: of the choice among them.

    Raises:
        RuntimeError: the run failed, or merged nothing for ten minutes.
    """
    run = {"recipe": "classic", "data_mode": "shards", **settings.get("run", {})}
    settings = {**settings, "run": run}
    files.config.write_text(
        "".join(
            f"[{section}]\n" + "".join(f"{k} = {toml_value(v)}\n" for k, v in values.items())
            for section, values in settings.items()
        )
    )
    with ExitStack() as stack:
        fleet = start_run(stack, files.root, "--resume", stem=files.root / "output")
        _strike(fleet, files, sorted(kills), random.Random(seed))
        if code := fleet.kill():
            raise RuntimeError(f"diloco run ended with {code}:\n{fleet.output()[-3000:]}")


def _strike(fleet: Process, files: RunFiles, kills: list[int], chance: random.Random) -> None:
    reached = 0
    since = time.monotonic()
    while not fleet.has_ended() and time.monotonic() < since + _PATIENCE_S:
        time.sleep(0.2)
        newest = last_round(files.metrics)
        if newest is None or newest.global_step == reached:
            continue
        reached = newest.global_step
        since = time.monotonic()
        if kills and kills[0] <= reached:
            processes = read_fleet(files.fleet).processes
            pids = [x.pid for x in processes if x.pid and x.name in newest.contributors]
            if len(pids) > 1:
                os.kill(chance.choice(pids), signal.SIGKILL)
                del kills[0]
