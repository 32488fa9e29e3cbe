"""One model with fragments of several slabs, in every parallelism, and what its ranks run."""

import contextlib
import functools
import math
import os
import signal
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import DilocoError, Reason
from learner_client import Island, OptimizerState, Placement
from learner_client.island import shares, transfers
from learner_client.model.frozen import digest_of_weights
from learner_client.model.parts import module_of
from learner_client.model.tensors import local_tensor
from learner_client.model.views import box_of
from learner_client.session import Session
from learner_client.state.exchange import Exchange
from learner_client.sync.lane import Lane
from learner_client.sync.routes import Routes
from learner_client.transport.grpc import GrpcTransport
from tests.support.learner import placed_models

TIES = [("embed.weight", "head.weight")]
PATIENCE_S = 120
now = SimpleNamespace()
patches = contextlib.ExitStack()


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(301, 1027), nn.Linear(1027, 301)
        self.experts = nn.Identity()
        self.experts.weight = nn.Parameter(torch.randn(3, 129, 301))


def plain_model(dtype: str = "float32") -> nn.Module:
    """No size divides by the number of ranks, and the head is tied to the embedding."""
    torch.manual_seed(0)
    model = nn.Identity()
    model.embed = nn.Embedding(1999, 301)
    model.layers = nn.ModuleDict({str(i): Block() for i in range(4)})
    model.head = nn.Linear(301, 1999, bias=False)
    model.head.weight = model.embed.weight
    return model.to(getattr(torch, dtype))


@functools.cache
def mesh(*names: str):
    return init_device_mesh("cpu", (2, 2) if len(names) > 1 else (4,), mesh_dim_names=names)


def stage(dtype: str, layers: list[int]) -> nn.Module:
    model = plain_model(dtype)
    model.layers = nn.ModuleDict({str(i): model.layers[str(i)] for i in layers})
    for name, layer in (("embed", 0), ("head", 3)):
        if layer not in layers:
            delattr(model, name)
    return model


def spread(kind: str, dtype: str):
    """Returns this rank's model, and the arguments that its island needs."""
    model = plain_model(dtype)
    if kind == "ddp":
        return DistributedDataParallel(model), {}
    if kind in placed_models.KINDS:
        return placed_models.KINDS[kind](model)
    if kind == "pipeline":  # two stages, each sharded over two ranks
        grid = mesh("stage", "shard")
        own = stage(dtype, [[0, 1], [2, 3]][grid["stage"].get_local_rank()])
        return fully_shard(own, mesh=grid["shard"]), {"tied_weights": TIES}
    if kind == "parts":  # four stages in a V over two ranks, and two replicas of that
        layers = [[0, 3], [1, 2]][dist.get_rank() % 2]
        return [stage(dtype, [x]) for x in layers], {"tied_weights": TIES}
    grid = mesh("outer", "inner")
    for block in model.layers.values():
        if kind == "tensor":
            styles = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, grid["inner"], styles)
        elif kind == "experts":
            weight = distribute_tensor(block.experts.weight.data, grid["inner"], [Shard(0)])
            block.experts.weight = nn.Parameter(weight)
            fully_shard(block.experts, mesh=grid["outer"])
    return fully_shard(model, mesh=grid["outer"] if kind == "tensor" else mesh("all")), {}


@torch.no_grad()
def train(model) -> None:
    """Changes each weight by a function of its value, so that any sharding gives the same bits."""
    for parameter in stepped(model):
        weights = local_tensor(parameter)
        weights += (weights * 37).frac() * 0.0625
    if hasattr(model, "partition"):
        model.partition.after_step()


def stepped(model) -> list[torch.Tensor]:
    if hasattr(model, "partition"):
        return [model.partition.master]
    return list(module_of(model).parameters())


def with_moments(model) -> torch.optim.Optimizer:
    """Returns an optimizer whose moments are a function of the weights, which it leaves alone."""
    optimizer = torch.optim.SGD(stepped(model), lr=0.0, momentum=0.5)
    for parameter in stepped(model):
        parameter.grad = parameter.detach() * 2
    optimizer.step()
    return optimizer


# -- on every rank -------------------------------------------------------------------------


def enter(kind: str, address: str, options: dict, dtype: str = "float32") -> list:
    now.model, arguments = spread(kind, dtype)
    now.bytes, now.dtype, now.kind = {"pushed": 0, "in lanes": 0}, dtype, kind
    _count(Routes, "upload", "pushed", lambda _push, part, _upload: len(part.payload))
    _count(Lane, "send", "in lanes", len)
    _count(Lane, "receive", "in lanes", lambda num_bytes, _digest: num_bytes)
    if options.pop("has_moments", False):
        now.optimizer = with_moments(now.model)
    else:
        now.optimizer = torch.optim.SGD(stepped(now.model), momentum=0.5)
    now.placement = arguments.pop("placement", None)
    arguments["inner_state"] = OptimizerState(now.model, now.optimizer, placement=now.placement)
    patches.enter_context(mock.patch("learner_client.island.state_transfer.WINDOW_BYTES", 999_999))
    options = {"learner_id": "island", "address": address, **arguments, **options}
    is_restored = options.pop("is_restored", False)
    now.island = Island(now.model, **options)
    if is_restored:
        now.island.assume_restored()
    now.island.__enter__()
    return now.island.data_parallel


def _count(kind: type, method: str, name: str, size) -> None:
    original = getattr(kind, method)

    async def counted(self, *arguments):
        now.bytes[name] += size(*arguments)
        return await original(self, *arguments)

    patches.enter_context(mock.patch.object(kind, method, counted))


def leave() -> None:
    now.island.close()
    patches.close()


def traffic(name: str) -> int:
    return now.bytes[name]


def downloaded() -> int:
    return now.island.status.bytes_down


def checksum() -> list[str]:
    return [digest_of_weights(local_tensor(x)).hex() for x in module_of(now.model).parameters()]


def held_elements() -> int:
    """The size of this rank's share of the published copies."""
    held = now.island._ranks.held
    learner = now.island._session
    bases = [] if learner is None else list(map(held.number, learner.exchange.bases.values()))
    return sum(held.handles[x].share.numel() for x in now.island._ranks.share(bases)[0])


def rounds(count: int) -> list:
    return rounds_of(now.island, now.model, count)


def rounds_of(island, model, count: int) -> list:
    """Takes one step per round, and returns the digests of the fragments."""
    give_up = time.monotonic() + PATIENCE_S
    for _ in range(count):
        global_step, answers = island.global_step + 1, island.status.pushes.get("ACCEPTED", 0)
        train(model)
        island.step(num_tokens=8)
        assert island.wait_synced(PATIENCE_S, global_step=global_step)
        # Error feedback is kept when a push is answered, which may follow the update.
        while island.status.pushes.get("ACCEPTED", 0) == answers:
            assert time.monotonic() < give_up
            time.sleep(0.005)
            island.wait_synced(0)
    return [x.digest.hex() for _, x in sorted(island.status.versions.items())]


def cut_off(rank: int) -> None:
    """From now on, one rank's calls fail as without a route."""

    def refuse(*_):
        raise DilocoError(Reason.UNAVAILABLE, "no route")

    if dist.get_rank() == rank:
        for method in ("push", "watch", "fetch_range", "offer_stripes", "recover"):
            patches.enter_context(mock.patch.object(GrpcTransport, method, refuse))


def lack_credentials(rank: int) -> None:
    if dist.get_rank() == rank:
        patches.enter_context(mock.patch.dict(os.environ, {"DILOCO_TLS_CA": "/missing/ca.pem"}))


def has_first_moments() -> bool:
    """Whether the optimizer has the moments that `with_moments` gives the first weights."""
    first = dict(plain_model(now.dtype).named_parameters(remove_duplicate=False))
    if now.placement is not None:
        model, _ = placed_models.KINDS[now.kind](plain_model(now.dtype))
        return all(
            torch.equal(now.optimizer.state[x]["momentum_buffer"], 2 * initial)
            for x, initial in zip(stepped(now.model), stepped(model), strict=True)
        )
    return all(
        torch.equal(
            local_tensor(now.optimizer.state[x]["momentum_buffer"]),
            2 * first[name][tuple(slice(*each) for each in box_of(name, x))],
        )
        for name, x in module_of(now.model).named_parameters()
    )


def has_published_weights() -> bool:
    """Whether the master weights are the published ones, and all weights are those, rounded."""
    versions = [x.digest.hex() for _, x in sorted(now.island.status.versions.items())]
    now.island.adopt_published()
    return now.island._ranks.on_root(_digests_of_model) == versions and has_rounded_masters()


def has_rounded_masters() -> bool:
    before = checksum()
    now.model.partition.after_step()
    return checksum() == before


def moments() -> bool | None:
    """Like `has_first_moments`, but None for an optimizer without any state."""
    return has_first_moments() if now.optimizer.state else None


def break_lanes(rank: int) -> None:
    error = DilocoError(Reason.UNAVAILABLE, "no route")
    if dist.get_rank() == rank:
        patches.enter_context(mock.patch.object(GrpcTransport, "recover", side_effect=error))


def corrupt_next_update(rank: int) -> None:
    original, errors = shares.decode_range, [DilocoError(Reason.CORRUPT, "not zstd")]

    def decode_range(update):
        if errors:
            raise errors.pop()
        return original(update)

    if dist.get_rank() == rank:
        patches.enter_context(mock.patch.object(shares, "decode_range", decode_range))


def allow_any_owners() -> None:
    """The ranges of this small model are too unequal to change their owners."""
    patches.enter_context(mock.patch("learner_client.island.blocks._MAX_IMBALANCE", math.inf))


def strike(rank: int, point: str, action: str) -> int:
    """Makes one rank signal itself when it next works on its share. Returns the process id."""
    target, name = {
        "push": (Routes, "upload"),
        "update": (transfers, "spread"),
        "donation": (Lane, "send"),
        "recovery": (Lane, "receive"),
    }[point]
    original, signals = getattr(target, name), [getattr(signal, action)]

    def struck(*arguments):
        while signals:
            os.kill(os.getpid(), signals.pop())
        return original(*arguments)

    if dist.get_rank() == rank:
        patches.enter_context(mock.patch.object(target, name, struck))
    return os.getpid()


def follow(stop_file: str) -> str:
    """Steps without training until a file exists. After every step, each fragment is a version."""
    island, checked = now.island, {}
    try:
        while not any(island._ranks.share(os.path.exists(stop_file))):
            island.step(num_tokens=8)
            if checked != (checked := island.status.versions):
                digests = island._ranks.on_root(_digests_of_model)
                assert digests == [x.digest.hex() for _, x in sorted(checked.items())]
            time.sleep(0.05)  # stands for an inner step
    except DilocoError as error:
        raise SystemExit(
            error.reason
        ) from None  # Ranks that wait for this one learn of it only so.
    return "stopped"


def _digests_of_model() -> list[str]:
    carrier, layout = now.island._parameters.carrier, now.island._session.exchange.layout
    return [carrier.digest(x, carrier.read(x)).hex() for x in layout.fragments]


def enter_or_exit(*arguments) -> list:
    try:
        return enter(*arguments)
    except DilocoError as error:
        raise SystemExit(error.reason) from None


def mistake(which: str) -> list:
    rank, options = dist.get_rank(), {}
    torch.manual_seed(rank // 2)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    if which == "stages with the same names":
        options["data_parallel"] = rank % 2, 2
    elif which == "parts with the same names":
        model = [model, nn.Sequential(nn.Linear(4, 4))]
    elif which == "a missing layer" and rank == 2:
        del model[1]
    elif which == "an unknown tie":
        options["tied_weights"] = [("0.weight", "2.weight")]
    elif which == "a missing batch":
        options["data_parallel"] = rank % 2, 3
    with pytest.raises(DilocoError) as caught:
        Island(model, mode="local", **options)
    return [caught.value.reason, caught.value.details.get("tensor", "")]


def replicas(which: str, address: str) -> str:
    """Trains a model of plain tensors. Returns the step and the error, a warning, or "trains"."""
    model, train_step = placed_models.REPLICAS[which]()
    options = {"check_updates": False} if "unchecked" in which else {}
    if "placement" in which:
        own = f"expert.{dist.get_rank()}"
        options["placement"] = lambda name, x: Placement(own, x.shape) if name[0] == "1" else None
        options["data_parallel"] = dist.get_rank(), 4
    with (
        mock.patch.object(Session, "warn") as warn,
        Island(model, address=address, learner_id="a", **options) as island,
    ):
        try:
            for step in range(1, 70 if "local SGD" in which else 10):
                after = train_step(step)
                island.step(num_tokens=1)
                after and after()
        except DilocoError as error:
            return f"step {step}: {error.message}"
        warnings = island._ranks.share([x.args[1] for x in warn.call_args_list])[0]
    return f"warns: {warnings[0]}" if warnings else "trains"


def copies_by_step(which: str, address: str) -> list[bool]:
    """Returns for each step, until any error, whether rank 0 has offered a copy for a push."""
    model, train_step = placed_models.REPLICAS[which]()
    found = []
    with (
        mock.patch.object(Exchange, "offer_copy") as offer,
        contextlib.suppress(DilocoError),
        Island(model, address=address, learner_id="a") as island,
    ):
        for step in (1, 2):
            train_step(step)
            island.step(num_tokens=1)
            found.append(offer.called)
    return found


def step_with_attribute(name: str) -> list[int]:
    """Steps a model whose layers have the name of an attribute of `PlacedModel`."""
    model = nn.ModuleDict({name: nn.ModuleList(nn.Linear(4, 4) for _ in range(4))})
    optimizer = torch.optim.AdamW(model.parameters())
    with Island(model, optimizer, mode="local", tokens_per_step=1) as island:
        sum(x.sum() for x in model.parameters()).backward()
        optimizer.step()
    return island.data_parallel


def warnings_of_frozen_replicas(seed_by_rank: bool) -> list[str]:
    torch.manual_seed(dist.get_rank() * seed_by_rank)
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4))
    with mock.patch("learner_client.island.frozen._LOG") as log:
        Island(model, mode="local", frozen_weights="fixed").close()
    return [x.args[1] for x in log.warning.call_args_list]


def tokens_and_samples() -> list:
    """Under tensor parallelism, both ranks of a batch pass its tokens. One has the loss."""
    index, _ = now.island.data_parallel
    loss = 1.0 + index if dist.get_rank() % 2 else None
    now.island.step(num_tokens=10 * (index + 1), loss=loss)
    return [now.island.rank_shard, now.island.seed()]


def restart(kind: str, folder: str, has_moments: bool) -> bool:
    options = {"mode": "local", "checkpoints": folder, "has_moments": has_moments}
    enter(kind, "", options)
    now.island.step(num_tokens=1)
    leave()
    return has_first_moments()
