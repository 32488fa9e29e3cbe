"""Parallelisms over plain tensors, for four ranks: those with a placement, and some without."""

import functools
import re

import torch
import torch.distributed as dist
from torch import nn

from learner_client import FlatRange, Placement

# -- with a placement ------------------------------------------------------------------------------


def by_hand(model: nn.Module):
    """Two ranks share each layer. Of `up` a rank has two blocks of rows, as of a fused matrix."""
    half, blocks, shapes = dist.get_rank() % 2, {}, {}
    for name, parameter in model.named_parameters():
        shapes[name], box = tuple(parameter.shape), [(0, size) for size in parameter.shape]
        if ".up." in name:
            dim, spans = 0, [[(0, 200), (500, 800)], [(200, 500), (800, 1027)]][half]
        elif name.endswith("down.weight"):
            dim, spans = 1, [[(0, 100), (900, 1027)], [(100, 900)]][half]
        else:
            continue
        blocks[name] = [[*box[:dim], span, *box[dim + 1 :]] for span in spans]
        parameter.data = torch.cat([parameter.data.narrow(dim, a, b - a) for a, b in spans], dim)

    def place(name, _):
        return Placement(name, shapes[name], blocks[name]) if name in blocks else None

    return model, {"placement": place}


class Partition:
    """ZeRO: the parameters lie end to end, and each rank steps a range of them in fp32."""

    def __init__(self, model, group, *, keeps_weights=True, rename=lambda name: name):
        self._parameters, self._group, self._rename = list(model.parameters()), group, rename
        whole = torch.cat([x.detach().flatten() for x in self._parameters])
        self._size = -(-whole.numel() // group.size()) + 5  # The last rank has padding.
        self._first = group.rank() * self._size
        padded = nn.functional.pad(whole, (0, self._size * group.size() - whole.numel()))
        own = padded[self._first : self._first + self._size]
        self.master = own.to(torch.float32, copy=True)
        self._weights = None if keeps_weights else own.clone()
        self._places, at = {}, 0
        for parameter in self._parameters:
            self._places[parameter], at = (at, parameter.shape), at + parameter.numel()
            if not keeps_weights:
                parameter.data = parameter.new_empty(0)

    def __call__(self, name, parameter):
        at, shape = self._places[parameter]
        start, stop = max(self._first - at, 0), max(self._first + self._size - at, 0)
        span = start, stop, at + start - self._first
        weights = None if self._weights is None else FlatRange(self._weights, *span)
        master = FlatRange(self.master, *span)
        aliases = ["head.weight"] if name == "embed.weight" else []
        return Placement(self._rename(name), shape, weights=weights, master=master, aliases=aliases)

    def after_step(self):
        if self._weights is not None:
            self._weights.copy_(self.master)
            return
        whole = torch.empty(self._size * self._group.size())
        dist.all_gather(list(whole.split(self._size)), self.master, self._group)
        for parameter, (at, shape) in self._places.items():
            # New memory in every step, which the island must follow.
            parameter.data = whole[at : at + shape.numel()].view(shape).to(parameter.dtype)


def zero(model: nn.Module, *, keeps_weights: bool):
    model.partition = Partition(model, dist.group.WORLD, keeps_weights=keeps_weights)
    return model, {"placement": model.partition, "data_parallel": (dist.get_rank(), 4)}


@functools.cache
def _stage_groups():
    return [dist.new_group([0, 1]), dist.new_group([2, 3])]


def zero_stages(model: nn.Module):
    """Two stages number their layers from 0, and cut the tied embedding at different places."""
    stage = dist.get_rank() // 2
    model.layers = nn.ModuleList([model.layers[str(2 * stage + i)] for i in range(2)])
    delattr(model, ["head", "embed"][stage])
    if stage:  # Between the layers, the head lies on both ranks of this stage.
        model.layers[0].head = model._modules.pop("head")

    def rename(name):
        if "head" in name:
            return "embed.weight"
        return re.sub(r"layers\.(\d)", lambda x: f"layers.{2 * stage + int(x[1])}", name)

    model.partition = Partition(model, _stage_groups()[stage], rename=rename)
    return model, {"placement": model.partition, "data_parallel": (dist.get_rank() % 2, 2)}


KINDS = {
    "by hand": by_hand,
    "zero 2": functools.partial(zero, keeps_weights=True),
    "zero 3": functools.partial(zero, keeps_weights=False),
    "zero stages": zero_stages,
}

# -- without one -----------------------------------------------------------------------------------


class Summed(nn.Module):
    def forward(self, own):
        dist.all_reduce(total := own.detach().clone())
        return own + (total - own.detach())


class _SumWithGradient(torch.autograd.Function):
    @staticmethod
    def forward(_, own):
        dist.all_reduce(total := own.clone())
        return total

    backward = forward


class SyncBatchNorm(nn.Module):
    """PyTorch's needs a GPU."""

    def forward(self, own):
        moments = torch.stack([own.mean(0), own.square().mean(0)])
        mean, square = _SumWithGradient.apply(moments) / dist.get_world_size()
        return (own - mean) * (square - mean.square() + 1e-5).rsqrt()


@functools.cache
def _grid_groups():
    """This rank's row and column of a grid of two by two."""
    grids = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
    return [dist.new_subgroups_by_enumeration(x)[0] for x in grids]


def loop(
    *, has_one_seed=True, has_one_batch=False, last=nn.Identity, averages=lambda *_: True, **options
):
    """Returns a model and its step. `averages` takes the step and a parameter's name."""
    rank = dist.get_rank()
    torch.manual_seed(0 if has_one_seed else rank)
    model = nn.Sequential(nn.Linear(8, 8, bias=False), nn.Linear(8, 8, bias=False), last())
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(0 if has_one_batch else rank)
    noise = torch.Generator().manual_seed(rank)
    groups = _grid_groups()[options["grid"]] if "grid" in options else [None]

    if "ignored" in options:
        ddp = nn.parallel.DistributedDataParallel
        ddp._set_params_and_buffers_to_ignore_for_model(model, options["ignored"])
        model = ddp(model)

    def average_weights():
        for parameter in model.parameters():
            dist.all_reduce(parameter.data.div_(dist.get_world_size()))

    def step(number):
        optimizer.param_groups[0]["lr"] = 0.0 if number == 1 and options.get("warms_up") else 0.01
        optimizer.zero_grad()
        inputs = torch.randn(4, 8)
        if number == 1 and options.get("dry_run"):
            with torch.no_grad():
                model(torch.ones(4, 8))
        for _ in range(options.get("accumulated", 1)):
            outputs = model(input=inputs) if options.get("keywords") else model(inputs)
            (outputs - torch.randn(4, 8)).square().mean().backward()
        for name, parameter in model.named_parameters():
            for group in groups if averages(number, name) else ():
                dist.all_reduce(parameter.grad, group=group)
            parameter.grad *= 1 + options.get("noise", 0) * torch.randn(8, 8, generator=noise)
        if "period" in options and number % options["period"] == 0:
            optimizer.step()
            return average_weights() if options.get("averages_first") else average_weights
        if not options.get("broadcasts"):
            return optimizer.step()
        if rank == 0:
            optimizer.step()
        return lambda: [dist.broadcast(x.data, 0) for x in model.parameters()]

    return model, step


_experts = functools.partial(loop, averages=lambda _, name: name == "0.weight")
_unequal = functools.partial(loop, has_one_seed=False)
_summed = functools.partial(_unequal, has_one_batch=True, last=Summed)
_halves = functools.partial(_summed, averages=lambda *_: False)
_local = functools.partial(loop, averages=lambda *_: False)
REPLICAS = {
    "weights averaged after each step": lambda: _local(period=1),
    "weights averaged, different first weights": lambda: _local(period=1, has_one_seed=False),
    "local SGD": lambda: _local(period=5),
    "local SGD, averaged first": lambda: _local(period=5, averages_first=True),
    "local SGD, never averaged": _local,
    "nothing but shards": lambda: _local(has_one_seed=False),
    "experts that DDP ignores": lambda: _local(ignored=["1.weight"]),
    "ignored experts with a placement": lambda: _local(ignored=["1.weight"], has_one_seed=False),
    "ignored and averaged by hand": lambda: loop(ignored=["1.weight"]),
    "ignored, with equal gradients": lambda: _unequal(ignored=["1.weight"]),
    "halves of a layer": _halves,
    "halves, called with keywords": lambda: _halves(keywords=True),
    "halves, accumulated": lambda: _halves(accumulated=2),
    "halves with data parallelism": lambda: _summed(grid=slice(1, 2)),
    "one batch, SyncBatchNorm": lambda: _summed(last=SyncBatchNorm),
    "one batch, SyncBatchNorm, no averaging": lambda: _halves(last=SyncBatchNorm),
    "one batch, gathered features": _summed,
    "one batch, gathered features, averaged in two levels": lambda: _summed(grid=slice(2)),
    "one batch, gathered features, broadcast": lambda: _halves(broadcasts=True),
    "gathered features after a dry run": lambda: _unequal(last=Summed, dry_run=True),
    "experts with a placement": lambda: _experts(has_one_seed=False),
    "experts": _experts,
    "experts after a warm-up": lambda: _experts(warms_up=True),
    "experts, unchecked": _experts,
    "different first weights": _unequal,
    "different first weights, one batch": lambda: _unequal(has_one_batch=True),
    "gathered features": lambda: _unequal(last=Summed),
    "noisy kernels": lambda: loop(noise=0.01),
    "broadcast after the step": lambda: loop(broadcasts=True),
    "local steps from step 6 on": lambda: loop(averages=lambda step, _: step < 6),
}
