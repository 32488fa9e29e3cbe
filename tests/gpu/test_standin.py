"""The stand-in device refuses, delays and reports what CUDA would. The other tests rely on that."""

import copy
import io
import subprocess
import sys

import click
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.harness import standin
from benchmarks.harness.contexts import check_no_other_context, gpus_with_a_context
from benchmarks.harness.released import ROOT

pytestmark = pytest.mark.integration


def refuses_to_mix_devices(device):
    x = torch.arange(4.0, device=device)
    for other in (torch.ones(4), x.to(f"{device}:1")):
        with pytest.raises(RuntimeError, match="same device"):
            x + other
    with pytest.raises(TypeError, match="numpy"):
        x.numpy()
    assert (x * torch.tensor(2.0)).tolist() == [0, 2, 4, 6]
    torch.save(copy.deepcopy(x), file := io.BytesIO())
    assert torch.equal(torch.load(io.BytesIO(file.getvalue())), x)


def shows_a_copy_only_after_a_wait(device):
    assert torch.empty(4, device=device).isnan().all()
    x = torch.arange(4.0, device=device)
    standin.events.clear()
    early = x.to("cpu", non_blocking=True)
    assert early.isnan().all()
    assert not standin.events
    assert x.sum().item() == 6
    assert early.tolist() == [0, 1, 2, 3]
    assert [each.kind for each in standin.events] == ["wait"]


def orders_the_copies_of_a_stream(device):
    """DeepSpeed's offload passes gradients through pinned memory like this."""
    pinned = torch.ones(4).pin_memory()
    for _ in range(3):
        pinned.copy_(2 * pinned.to(device, non_blocking=True), non_blocking=True)
    assert pinned.isnan().all()
    assert pinned.to(device).tolist() == pinned.tolist() == [8] * 4


def runs_behind_the_host(device):
    with torch.Stream(device) as side:
        standin.busy(1e4)
    assert not side.query()
    assert torch.accelerator.current_stream().query()
    torch.accelerator.current_stream().wait_stream(side)
    assert not torch.accelerator.current_stream().query()


def counts_bytes_and_launches(device):
    numbers = standin.numbers
    torch.ones(100).pin_memory().to(device).neg().cpu()
    assert (numbers.to_device, numbers.to_host, numbers.pageable) == (400, 400, 400)
    assert (numbers.memory, numbers.peak, numbers.pinned) == (0, 800, 512)
    assert numbers.launches == 3


def fails_on_request(device):
    standin.numbers.capacity = 1000
    x = torch.ones(200, device=device)
    for allocate in (x.clone, lambda: x.untyped_storage().resize_(2000)):
        with pytest.raises(torch.OutOfMemoryError):
            allocate()
    standin.numbers.is_broken = 1
    with pytest.raises(RuntimeError, match="launch failure"):
        x.neg_()


def has_generators_of_its_own(device):
    module = torch.get_device_module(device)
    on_cpu = torch.get_rng_state()
    before = module.get_rng_state()
    first = torch.rand(4, device=device)
    assert not torch.equal(torch.rand(4, device=device), first)
    module.set_rng_state(before)
    assert torch.equal(torch.rand(4, device=device), first)
    own = torch.Generator(device).set_state(before)
    assert torch.equal(torch.rand(4, device=device, generator=own), first)
    assert torch.equal(torch.get_rng_state(), on_cpu)
    for place, generator in ((device, torch.Generator()), ("cpu", own)):
        with pytest.raises(RuntimeError, match="device type for generator"):
            torch.rand(4, device=place, generator=generator)


@pytest.mark.each_value
@pytest.mark.parametrize("device", ["cuda", "npu"])
@pytest.mark.parametrize(
    "check",
    [
        refuses_to_mix_devices,
        shows_a_copy_only_after_a_wait,
        orders_the_copies_of_a_stream,
        runs_behind_the_host,
        counts_bytes_and_launches,
        fails_on_request,
        has_generators_of_its_own,
    ],
)
def test_the_device(on_standin, check, device):
    on_standin.run(check, device, device=device)


def use_a_side_stream(omitted):
    """A correct program, unless one of its precautions is omitted."""
    main = torch.cuda.current_stream()
    side = torch.cuda.Stream()
    pinned = torch.ones(4).pin_memory()
    x = pinned.to("cuda", non_blocking=True)
    if omitted != "wait before reading":
        side.wait_stream(main)
    with torch.cuda.stream(side):
        x[:2].neg()
    x[2:].zero_()
    if omitted != "wait before writing":
        main.wait_stream(side)
    x.zero_()
    side.wait_stream(main)
    with torch.cuda.stream(side):
        x.neg()
    if omitted != "record_stream":
        x.record_stream(side)
    del x
    torch.ones(4, device="cuda")
    if omitted != "wait for the upload":
        main.synchronize()
    pinned.zero_()
    torch.cuda.synchronize()
    return standin.hazards()


def test_ordered_streams_have_no_hazard(on_standin):
    assert on_standin.run(use_a_side_stream, None) == [[]]


@pytest.mark.parametrize(
    ("omitted", "hazard"),
    [
        ("wait before reading", "neg: races"),
        ("wait before writing", "zero_: races"),
        ("record_stream", "freed without record_stream"),
        ("wait for the upload", "pinned memory was changed"),
    ],
)
def test_a_missing_precaution_fails_the_job(on_standin, omitted, hazard):
    with pytest.raises(click.ClickException, match=rf"test_standin.py:\d+: .*{hazard}"):
        on_standin.run(use_a_side_stream, omitted)
    on_standin.hazard_log.unlink()


def use_an_event_from_other_devices():
    events = [torch.cuda.current_stream().record_event()]
    stream = torch.cuda.Stream()
    uses = (
        stream.record_event,
        lambda: events[0].query(),  # noqa: PLW0108
        lambda: events[0].synchronize(),  # noqa: PLW0108
        lambda: stream.wait_event(events[0]),
        events.clear,
    )
    for index, use in enumerate(uses, 1):
        torch.cuda.set_device(index)
        use()
    assert gpus_with_a_context() == [1, 2, 3, 4, 5]
    with pytest.raises(click.ClickException, match=r"GPU 1 also .* \[2, 3, 4, 5\]"):
        check_no_other_context(1)


def test_each_use_of_another_devices_event_creates_a_context_and_fails_the_job(on_standin):
    with pytest.raises(click.ClickException, match=r"test_standin.py:\d+: .*creates a context"):
        on_standin.run(use_an_event_from_other_devices)
    on_standin.hazard_log.unlink()


def final_loss(device, wrap):
    torch.manual_seed(0)
    model = wrap(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8)).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for inputs in torch.randn(5, 4, 8).to(device):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), inputs)
        loss.backward()
        optimizer.step()
    return loss.item()


def shard_each_layer(model):
    for module in (model[0], model[2], model):
        fully_shard(module)
    return model


def train_in_a_group(device):
    with pytest.raises(RuntimeError, match="device type cpu"):
        dist.all_reduce(torch.ones(1))
    wrappers = nn.parallel.DistributedDataParallel, shard_each_layer
    return final_loss("cpu", lambda x: x), [final_loss(device, x) for x in wrappers]


@pytest.mark.parametrize("device", ["cuda", "npu"])
def test_a_group_refuses_cpu_tensors_and_trains_as_the_cpu_does(on_standin, device):
    for on_cpu, losses in on_standin.run(train_in_a_group, device, ranks=2, device=device):
        assert losses == pytest.approx([on_cpu, on_cpu], abs=1e-5)


@pytest.mark.release
@pytest.mark.usefixtures("on_standin")
def test_a_hazard_fails_a_command_that_knows_nothing_of_the_stand_in():
    script = "import torch\nx = torch.ones(1).cuda().neg()\nwith torch.cuda.Stream(): x.neg()"
    command = [sys.executable, "-m", standin.__name__, sys.executable, "-c", script]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "<string>:3: aten::neg: races with another stream" in done.stderr
