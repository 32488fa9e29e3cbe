"""The core installs nothing in the process, and checks only what it has recorded."""

import signal
import sys
import threading

import pytest
import torch
import torch.distributed as dist
from torch.nn.modules import module as modules
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from learner_client import Island, Learner, UsageError
from tests.support.learner.learner_kit import descend, loss_of, make_model
from tests.support.learner.served_synchronizer import served


def installed(model, optimizer):
    """Returns all that a learner could have put into the process."""
    tables = [
        *(_global_optimizer_pre_hooks, _global_optimizer_post_hooks),
        *(optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks),
        *(modules._global_forward_pre_hooks, modules._global_forward_hooks),
        *(table for x in model.modules() for table in (x._forward_pre_hooks, x._forward_hooks)),
        *(x._backward_hooks or {} for x in model.parameters()),
    ]
    signal.set_wakeup_fd(descriptor := signal.set_wakeup_fd(-1))
    return {
        "handlers": [signal.getsignal(x) for x in signal.valid_signals()],
        "descriptor": descriptor,
        "hooks": sum(map(len, tables)),
        "profiler": sys.getprofile(),
        "watchdog": [x for x in threading.enumerate() if "watchdog" in x.name],
    }


@pytest.fixture(params=[Learner, Island])
def front_end(request):
    if request.param is Island:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield request.param
    if request.param is Island:
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("automatic", "expected"),
    [("none", set()), ("none,+watchdog", {"watchdog"})],
)
def test_only_selected_behaviors_install_anything_and_only_within_the_block(
    front_end, automatic, expected
):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    before, first, changed = installed(model, optimizer), loss_of(model), set()
    with (
        served() as run,
        front_end(model, address=run.address, learner_id="a", automatic=automatic) as learner,
    ):
        for _ in range(5):
            learner.step(num_tokens=16, loss=descend(model, optimizer))
            changed |= {k for k, x in installed(model, optimizer).items() if x != before[k]}
        assert learner.local_step == 5
    assert loss_of(model) < first
    assert changed == expected
    assert installed(model, optimizer) == before


@pytest.mark.parametrize(
    "call", [lambda x: x.step(num_tokens=1), Learner.adopt_published], ids=["step", "adopt"]
)
@pytest.mark.parametrize("automatic", ["none", "all"])
def test_a_parameter_whose_shape_changed_is_named(automatic, call):
    model = make_model()
    with (
        served() as run,
        Learner(model, address=run.address, learner_id="a", automatic=automatic) as learner,
    ):
        learner.step(num_tokens=1)
        model[0].weight.data = torch.zeros(20, 8)
        with pytest.raises(
            UsageError, match=r"'0.weight' changed its shape from \(16, 8\) to \(20"
        ):
            call(learner)
