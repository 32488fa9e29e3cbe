"""Takes a third-party trainer on a device through a whole run, and through its extension."""

import os
import pkgutil

import torch
from safetensors.torch import load_file
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from diloco_fleet.local.plan import free_ports
from tests.gpu.training import LAG_CYCLES, local
from tests.support.learner.published_kit import run_export

ROUNDS = 12


def observe(script: str, arguments: list, variables: dict[str, str]) -> dict:
    """Runs a script, and records Adam's moments around each step while the device lags."""
    os.environ.update(variables)
    records = {"before": [], "after": []}

    def recorder(when: str):
        def record(optimizer, *_):
            # torchtitan's container is an optimizer too, but has no state.
            if moments := [x["exp_avg_sq"] for x in optimizer.state.values() if x]:
                records[when].append([local(x).sum() for x in moments])
            torch.cuda._sleep(LAG_CYCLES)

        return record

    register_optimizer_step_pre_hook(recorder("before"))
    register_optimizer_step_post_hook(recorder("after"))
    result = pkgutil.resolve_name(script)(*arguments)
    return result | {
        when: [sorted((str(x.device), x.item()) for x in sums) for sums in steps]
        for when, steps in records.items()
    }


def train_and_extend(fleet, script, *arguments, ranks: int) -> tuple[list[dict], dict]:
    """Checks that the loss falls, and that the optimizer's state returns to its device.

    The script returns a dict with its ``losses``, which may be empty except on the last rank.
    Returns each rank's dict from the second start, and the export.
    """
    settings = {"num_learners": 1, "num_fragments": 4, "sync_interval": 4}
    name = f"{script.__module__}:{script.__name__}"
    starts = []
    for total in (ROUNDS, 2 * ROUNDS):
        hub = fleet.serve(store=fleet.folder / "store", total_global_steps=total, **settings)
        variables = {
            "DILOCO_ADDRESS": hub.address,
            "DILOCO_LEARNER_ID": "a",
            "DILOCO_CHECKPOINTS": "saved",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_ports(0)[0]),
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": str(fleet.folder / "cache"),
        }
        starts.append(fleet.run(observe, name, arguments, variables, ranks=ranks))
        hub.kill()
    first, second = starts
    for old, new in zip(first, second, strict=True):
        assert any(total for _, total in old["after"][-1])
        # Some trainers take an empty step first, to create the state.
        assert old["after"][-1] in new["before"], "the optimizer's state has not returned"
    assert second[-1]["losses"][-1] < 0.9 * first[-1]["losses"][0]
    run_export(hub.store, fleet.folder / "export")
    return second, load_file(fleet.folder / "export/model.safetensors")


def assert_weights_are_exported(ranks: list[dict], exported: dict) -> None:
    for rank in ranks:
        assert rank["weights"] == {name: x.tolist() for name, x in exported.items()}
