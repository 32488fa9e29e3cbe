"""The cases that the four ranks run in test_island.py. Every function runs on all ranks."""

import asyncio
import contextlib
import errno
import functools
import itertools
import os
import signal
import sys
import threading
import time
import warnings
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.layout import layout_in
from decoupled_diloco.v1 import synchronizer_pb2
from decoupled_diloco.values.versions import Version, copy_digest
from learner_client import DilocoError, Island, Learner, OptimizerState, UsageError
from learner_client.checkpoint.transfer import IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.data.position import DataPosition
from learner_client.integrations.loading import FleetBatchSampler, Source
from learner_client.island import transfers
from learner_client.island.parameters import IslandParameters
from learner_client.island.registry import IslandRegistry
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.parts import module_of
from learner_client.model.placement import FlatRange, Placement
from learner_client.model.tensors import bytes_of, local_tensor
from learner_client.model.transfers import Transfers
from learner_client.sync.updates import StagedUpdate
from learner_client.transport.runtime import Runtime
from tests.support.learner import marking_site
from tests.support.learner.published_kit import fused_model
from tests.support.run_settings import paper_settings

TOKENS = torch.arange(7)
now = SimpleNamespace()
"""Model and island of the current test."""
patches = contextlib.ExitStack()


def plain_model(seed: int = 0) -> nn.Module:
    """Tied weights; four ranks get uneven shards of 7 rows, and of 2 rows two get nothing."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Embedding(7, 8), nn.Linear(8, 2), nn.Linear(2, 8), nn.Linear(8, 7), nn.Tanh()
    )
    model[3].weight = model[0].weight
    return model


@functools.cache
def mesh(*shape: int):
    return init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])


def spread(kind: str, seed: int = 0) -> nn.Module:
    model = plain_model(seed)
    if kind == "ddp":
        return DistributedDataParallel(model)
    options = {"mesh": mesh(2, 2) if kind == "hsdp" else mesh(4)}
    if kind == "columns":
        options["shard_placement_fn"] = lambda x: Shard(int(x.shape[1:] == (8,)))
    fully_shard(model[1], **options)
    return fully_shard(model, **options)


def whole(tensor: torch.Tensor) -> list:
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).tolist()


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    model(TOKENS[dist.get_rank() :]).square().sum().backward()
    optimizer.step()


def refusal(call) -> list:
    with pytest.raises(DilocoError) as caught:
        call()
    return [caught.value.reason, isinstance(caught.value, UsageError), caught.value.message]


# -- one island, call by call --------------------------------------------------------------


def enter(kind: str, options: dict) -> list:
    now.masters = {}
    if kind == "ddp with masters":
        kind = "ddp"
        options = options | {"placement": half_in_master}
    now.model = spread(kind)
    now.optimizer = torch.optim.SGD(now.model.parameters(), lr=0.01)
    now.island = Island(now.model, learner_id="island", **options).__enter__()
    return now.island.rank_shard


def enter_with_muon(kind: str, options: dict) -> None:
    now.model = spread(kind)
    now.optimizer = torch.optim.SGD([{"params": now.model.parameters(), "use_muon": True}], lr=0.01)
    state = OptimizerState(now.model, now.optimizer)
    now.island = Island(now.model, learner_id="island", inner_state=state, **options).__enter__()


def half_in_master(name: str, parameter: nn.Parameter) -> Placement:
    """Two ranks have the master weights of each half, which the other two only receive."""
    middle = parameter.numel() // 2
    start, stop = (middle, parameter.numel()) if dist.get_rank() % 2 else (0, middle)
    master = now.masters.setdefault(parameter, parameter.detach().flatten()[start:stop].clone())
    return Placement(name, parameter.shape, master=FlatRange(master, start, stop))


def use_flat_vectors() -> None:
    """Routes all blocks through flat vectors as for a GPU, until `leave`."""
    patches.enter_context(mock.patch.object(Transfers, "has_devices", True))


def enter_with_flat_vectors(kind: str, options: dict) -> None:
    use_flat_vectors()
    enter(kind, options)


def num_updates() -> int:
    """The updates that rank 0 has received and prepared."""
    return now.island._session.exchange.counts.num_updates if dist.get_rank() == 0 else 0


def num_accepted() -> int:
    return now.island._session.exchange.counts.pushes["ACCEPTED"] if dist.get_rank() == 0 else 0


def end_step() -> None:
    now.island.step(num_tokens=1)


def count_gathers() -> None:
    now.gathers = patches.enter_context(
        mock.patch.object(transfers, "gather", side_effect=transfers.gather)
    )


def shard_traffic() -> list:
    """Copies whose blocks this rank has exchanged, and values that it holds."""
    handles = now.island._ranks.held.handles.values()
    return [now.gathers.call_count, sum(hasattr(x, "share") for x in handles)]


def abandon(rank: int) -> bool:
    """One rank's loop raises and the others close; returns whether a thread is left."""
    if dist.get_rank() == rank:
        now.island.__exit__(ValueError, ValueError(), None)
    leave()
    return any(x.name == "island-calls" for x in threading.enumerate())


def step() -> None:
    train(now.model, now.optimizer)
    now.island.step(num_tokens=dist.get_rank() + 1, loss=dist.get_rank())


def train_on_drawn_batches(kind: str, options: dict, seed: int | None, rate: float) -> list:
    """All ranks draw alike from ``seed``, or else each from the island's own seed."""
    model = spread(kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    with Island(model, optimizer, tokens_per_step=8, **options) as island:
        own = island.seed()
        generator = torch.Generator().manual_seed(own if seed is None else seed)
        for _ in range(14):
            model(torch.randint(7, (8,), generator=generator)).square().sum().backward()
            optimizer.step()
    return [own, island._session and island._session.exchange.signals.learning_rate]


def parameters() -> list:
    return [whole(x) for x in now.model.parameters()]


def spoil() -> None:
    train(now.model, now.optimizer)


def trained_weights() -> list[torch.Tensor]:
    return [now.masters.get(x, local_tensor(x)) for x in now.model.parameters()]


@torch.no_grad()
def shift(by: float, per_rank: float = 0.0) -> None:
    for weights in trained_weights():
        weights.add_(by + per_rank * dist.get_rank())


def local_values() -> list:
    return torch.cat([x.flatten() for x in trained_weights()]).tolist()


def load_first_weights(kind: str) -> None:
    now.model.load_state_dict(spread(kind).state_dict())


def evaluate() -> list:
    with torch.no_grad():
        return now.model(TOKENS).tolist()


def adopt(global_step: int) -> int:
    assert now.island.wait_synced(120, global_step=global_step)
    return now.island.adopt_published()


def loop() -> list:
    give_up = time.monotonic() + 120
    for _ in (island := now.island).batches([None]):
        assert time.monotonic() < give_up
        step()
        time.sleep(0.02)
    seen = (island.status, island.global_version, island.incarnation, island.settings)
    return [island.finished, island.draining, repr(seen)]


def loop_into_error() -> list:
    return refusal(loop)


def leased() -> list:
    samples = now.island.data.batch(dist.get_rank() + 1)
    now.island.step(num_tokens=1, num_samples=len(samples))
    return [index for _, index in samples]


def mix() -> list:
    sampler = FleetBatchSampler(now.island, {"web": 300, "code": 100}, 8)
    batch = next(iter(sampler))
    now.island.step(num_tokens=1)
    return batch


def read_blocks() -> list:
    """Returns the blocks of this rank's first batches, which its first window holds."""
    sampler = FleetBatchSampler(
        now.island, {"files": Source(16_000, block_size=20, open_blocks=8)}, 2
    )
    batches = itertools.islice(sampler, 10)
    return sorted({index // 20 for batch in batches for index in batch})


def accumulate_prefetched() -> bool:
    """Takes a step of two batches, and is drained within the next."""
    island = now.island
    sampler = FleetBatchSampler(island, 1000, dist.get_rank() + 1)
    loader = torch.utils.data.DataLoader(
        range(1000), batch_sampler=sampler, num_workers=1, multiprocessing_context="fork"
    )
    for number, _ in enumerate(island.batches(loader)):
        if number == 1:
            island.step(num_tokens=1)
        elif number == 2 and not island.rank:
            island._root.drain()
    return island.draining


def train_ignoring_epochs(num_samples: int) -> None:
    now.island.data.ignores_epochs = True
    now.island.data.batch(num_samples)
    now.island.step(num_tokens=1)


def leave() -> None:
    now.island.close()
    patches.close()


def lose(rank: int) -> None:
    if dist.get_rank() == rank:
        os.kill(os.getpid(), signal.SIGKILL)
    reason, *_ = refusal(lambda: now.island.step(num_tokens=1))
    sys.exit(reason)  # as a script does: ranks that wait for this one learn of it only so


# -- whole cases ---------------------------------------------------------------------------


def mark_samples(address: str, step_s: float) -> list:
    """Is a site of a marking fleet; returns how far each of its middle steps moved each tensor."""
    site = marking_site.Site("island", step_s)
    with mock.patch.object(marking_site, "Learner", Island):
        site.train(address)
    return torch.stack([-x.detach()[site.samples_between(1, 4)] for x in site._model]).tolist()


def mistake(which: str) -> list:
    is_odd_one = dist.get_rank() == 2
    model, options = plain_model(), {"mode": "local"}
    if which == "model" and is_odd_one:
        model[2] = nn.Linear(3, 8)
    elif which == "meta" and is_odd_one:
        model.to("meta")
    elif which == "placement":
        model[1].bias = nn.Parameter(DTensor.from_local(torch.ones(2), mesh(4), [Partial()]))
    elif which == "option":
        options["recover"] = "somehow"

    def use() -> None:
        with Island(model, learner_id="island", **options) as island:
            if which == "call" and is_odd_one:
                island.adopt_published()
            island.step(num_tokens=-1 if is_odd_one else 5)

    return refusal(use)


@mock.patch.dict(os.environ)
def fork_workers() -> list:
    os.environ.pop("GRPC_ENABLE_FORK_SUPPORT", None)
    loader = torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork")
    return refusal(lambda: next(now.island.batches(loader)))


def hooked_and_resumed() -> None:
    model, twin = spread("fsdp"), spread("fsdp")
    optimizer, twins = (torch.optim.AdamW(x.parameters()) for x in (model, twin))
    scheduler, by_hand = (torch.optim.lr_scheduler.StepLR(x, 1, 0.5) for x in (optimizer, twins))
    saved = None
    for total in (2, 5):
        settings = paper_settings(num_fragments=3, sync_interval=3, total_global_steps=total)
        options = {"mode": "local", "settings": settings, "scheduler": scheduler}
        island = Island(model, optimizer, learner_id="island", tokens_per_step=1, **options)
        if saved is not None:
            island.load_state_dict(saved)
        with island:
            for _ in island.batches([None]):
                train(model, optimizer)
            saved = island.state_dict()
    for _ in range(5):
        train(twin, twins)
        by_hand.step()
    assert [whole(x) for x in model.parameters()] == [whole(x) for x in twin.parameters()]


def with_state(kind: str, make=torch.optim.AdamW):
    """The parts of an island that hand over its inner state, until `close_sides`."""
    model, ranks = spread(kind), Ranks(240)
    return side_of(model, make(model.parameters()), ranks)


def side_of(model, optimizer, ranks, **options):
    calls = patches.enter_context(contextlib.closing(Calls(ranks)))
    parameters = IslandParameters(ranks, calls, module_of(model), **options)
    own = module_of(model), OptimizerState(model, optimizer), None, DataPosition(), None
    state = IslandRegistry(ranks, calls, parameters, *own)
    calls.serve()
    return SimpleNamespace(
        model=model, optimizer=optimizer, ranks=ranks, parameters=parameters, state=state
    )


def close_sides() -> None:
    dist.barrier()
    patches.close()


async def pass_on(outgoing, receiver):
    runtime = Runtime()
    incoming, offset = receiver(await outgoing.describe(runtime, ProgressMeter())), 0
    async for chunk in outgoing.chunks(runtime):
        await incoming.take(offset, chunk, runtime)
        offset += len(chunk)
    return incoming.finish()


def given_by(donor) -> dict:
    """On rank 0, the state that a single process receives from an island."""
    given = [{}]

    def give() -> None:
        outgoing = donor.state.outgoing(synchronizer_pb2.Donate())
        given.append(asyncio.run(pass_on(outgoing, lambda x: IncomingTensors(x, 1 << 20))))

    with mock.patch("learner_client.island.state_transfer.WINDOW_BYTES", 101):
        donor.ranks.on_root(give)
    return given[-1]


def give_to(taker, given: dict) -> None:
    def receiver(encoding):
        header = synchronizer_pb2.RecoverHeader(encoding=encoding)
        return taker.state.incoming(header, 1 << 20, lambda work: work())

    def take() -> None:
        taker.state.take(asyncio.run(pass_on(OutgoingTensors(given), receiver)))

    with mock.patch("learner_client.island.state_transfer.WINDOW_BYTES", 77):
        taker.ranks.on_root(take)


def moments(side) -> list:
    slots = (side.optimizer.state[x] for x in side.model.parameters())
    return [{key: whole(value) for key, value in x.items()} for x in slots]


def hand_over(giving: str, taking: str) -> None:
    donor, taker = with_state(giving), with_state(taking)
    train(donor.model, donor.optimizer)
    given = given_by(donor)

    def restore(changes: dict) -> None:
        give_to(taker, given | changes)

    for wrong, reason in (
        (torch.tensor([0.0] * 6 + [torch.nan]), "NON_FINITE"),  # in the last rank's shard
        (torch.zeros(8), "LAYOUT_MISMATCH"),
        (torch.zeros(7).double(), "LAYOUT_MISMATCH"),
    ):
        assert refusal(functools.partial(restore, {"optimizer.3.bias.exp_avg": wrong}))[0] == reason
        assert not taker.optimizer.state
    restore({})
    assert moments(taker) == moments(donor)
    train(taker.model, taker.optimizer)
    close_sides()


def hand_over_partitions() -> int:
    """Moves the state of a ZeroRedundancyOptimizer; returns how many parameters this rank has."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # PyTorch's own use of torch.jit
        from torch.distributed.optim import ZeroRedundancyOptimizer

    make = functools.partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW)
    donor, taker = with_state("ddp", make), with_state("ddp", make)
    train(donor.model, donor.optimizer)
    given = given_by(donor)
    assert len(given) == (18 if dist.get_rank() == 0 else 0)
    give_to(taker, given)
    close_sides()
    ours, theirs = (x.optimizer.optim.state_dict()["state"] for x in (taker, donor))
    torch.testing.assert_close(ours, theirs, atol=0, rtol=0)
    return len(ours)


def frozen_digests(kind: str) -> list:
    model, ranks = spread(kind), Ranks(240)
    for parameter in list(model.parameters())[:3]:
        parameter.requires_grad_(False)
    parameters = side_of(model, torch.optim.SGD(model.parameters()), ranks).parameters
    found = ranks.on_root(lambda: [[x.name, x.digest.hex()] for x in parameters.frozen_tensors()])
    close_sides()
    return found


def overwrite_master_weights_and_nan(kind: str) -> None:
    """Every rank's master weights take an update, and every rank's state is repaired."""
    model, ranks = spread(kind).bfloat16(), Ranks(240)
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, torch.nan)
    optimizer.step()
    masters = {parameter: parameter.detach().float() for parameter in model.parameters()}
    side = side_of(model, optimizer, ranks, weight_copies=masters)
    carrier = side.parameters.carrier

    def restore() -> None:
        for fragment in layout_in(paper_settings(), carrier.tensors).fragments:
            written = bytes_of(torch.full((fragment.num_elements,), 1 + 2.0**-12))
            update = StagedUpdate(
                fragment=fragment.index,
                base=None,
                result=Version(1, 1, copy_digest(written)),
                codec="fp32",
                num_elements=fragment.num_elements,
                payload=written,
            )
            carrier.write(fragment, carrier.apply(fragment, update, None))
            assert carrier.digest(fragment, carrier.read(fragment)) == update.result.digest
        side.state.repair()

    ranks.on_root(restore)
    close_sides()
    for parameter, master in masters.items():
        assert (local_tensor(parameter) == 1).all()
        assert (local_tensor(master) == 1 + 2.0**-12).all()
        assert not local_tensor(optimizer.state[parameter]["exp_avg"]).any()


def wait_long() -> int:
    """Rank 0 waits for two keep-alives. Returns how many this rank received."""
    ranks, received = Ranks(240), []
    ranks.timeout_s = 0.08  # shortens keep-alives; the groups keep their long timeout
    send = ranks._star.send

    def listen(message: list) -> None:
        send(message)
        received.append(message)

    def wait() -> None:
        while len(received) < 2:
            time.sleep(0.01)

    ranks._star.send = listen
    ranks.orders.execute = received.append
    ranks.on_root(wait, may_wait=True)
    return sum(request.name == "_keep_waiting" for request in received)


def join_with_buffers(kind: str, address: str) -> list:
    """Every rank begins with statistics of its own; returns those that it has after joining."""
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))
    wrapped = DistributedDataParallel(model) if kind == "ddp" else fully_shard(model, mesh=mesh(4))
    model[1].running_mean.fill_(dist.get_rank())
    with Island(wrapped, learner_id="island", address=address):
        return [model[1].running_mean.tolist(), model[1].num_batches_tracked.item()]


OWN_BUFFERS = {"of_ranks_1_and_2": (1, 2), "of_rank_3": (3,)}


def train_with_buffers_by_rank(address: str) -> list:
    """Trains a fused FSDP2 model to the end; returns the names that all ranks save, and buffers."""
    rank, model = dist.get_rank(), fully_shard(fused_model(), mesh=mesh(4))
    model.register_buffer("everywhere", DTensor.from_local(torch.zeros(2), mesh(4)))
    for name, ranks in OWN_BUFFERS.items():
        if rank in ranks:
            model.register_buffer(name, torch.zeros(2))
    optimizer = torch.optim.ASGD(model.parameters(), t0=0)
    options = {"learner_id": "island", "address": address, "merged_buffers": ["of_*", "everywhere"]}
    with Island(model, optimizer, tokens_per_step=1, **options) as island:
        while not island.finished:
            for buffer in model.buffers():
                local_tensor(buffer).add_(1 + rank)
            model(torch.ones(2, 8)).sum().backward()
            optimizer.step()
        island.adopt_published()
    assert all(whole(optimizer.state[p]["ax"]) == whole(p) for p in model.parameters())
    buffers = {name: local_tensor(x).tolist() for name, x in model.named_buffers()}
    return [sorted(model.state_dict().keys() - OWN_BUFFERS.keys()), buffers]


# -- checkpoints ---------------------------------------------------------------------------


def restart(kind: str, folder: str, num_steps: int) -> dict:
    """Runs a script from its start to a clean stop. "plain" runs in a single process."""
    model = plain_model(1) if kind == "plain" else spread("ddp" if kind == "zero" else kind)
    if kind == "zero":
        with warnings.catch_warnings(action="ignore"):
            from torch.distributed.optim import ZeroRedundancyOptimizer
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    else:
        optimizer = torch.optim.Adam(model.parameters())
    average = plain_model(2) if kind in ("plain", "ddp", "zero") else spread(kind, 2)
    torch.manual_seed(0 if kind == "plain" else dist.get_rank())
    learner = (Learner if kind == "plain" else Island)(
        model,
        optimizer,
        tokens_per_step=1,
        mode="local",
        settings=paper_settings(num_learners=1, num_fragments=3, overlap=1),
        checkpoints=folder,
        checkpoint_every_s=0,
        stateful={"average": average},
    )
    with learner:
        batches = learner.batches(range(7))
        for _ in range(num_steps):
            average[1].weight.data.mul_(0.5)
            optimizer.zero_grad()
            model(TOKENS[next(batches) :]).mul(torch.rand(7)).sum().backward()
            optimizer.step()
    state = getattr(optimizer, "optim", optimizer).state
    return {
        "weights": [whole(x) for x in (*model.parameters(), *average.parameters())],
        "moments": [{k: whole(x) for k, x in state.get(p, {}).items()} for p in model.parameters()],
        "position": [learner.local_step, next(batches)],
    }


def train_to_the_end(address: str, ranks_with_batches: list[int]) -> list:
    """Returns the weights after the block. Only rank 0 is told of the fleet."""
    model = spread("fsdp")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    options = {} if dist.get_rank() else {"address": address, "learner_id": "island"}
    with (
        mock.patch("learner_client.island.data._GATHERING_S", 2.0),
        Island(model, optimizer, tokens_per_step=1, **options) as island,
    ):
        if dist.get_rank() in ranks_with_batches:
            for _ in island.batches([0]):
                train(model, optimizer)
        while not island.finished:
            train(model, optimizer)
        dist.barrier()
    return [whole(parameter) for parameter in model.parameters()]


def train_alone() -> bool:
    """Whether an island without a fleet trains exactly as the same job does without it."""
    weights = []
    for is_wrapped in (False, True):
        model = spread("fsdp")
        optimizer = torch.optim.AdamW(model.parameters())
        with contextlib.ExitStack() as block:
            if is_wrapped:
                block.enter_context(Island(model, optimizer, tokens_per_step=1))
            for _ in range(3):
                train(model, optimizer)
        weights.append([whole(parameter) for parameter in model.parameters()])
    return weights[0] == weights[1]


def restart_with_full_disk(rank: int, *arguments) -> dict:
    full = mock.patch("os.fsync", side_effect=OSError(errno.ENOSPC, "full"))
    with full if dist.get_rank() == rank else contextlib.nullcontext():
        return restart(*arguments)


def restart_without_last_checkpoint(*arguments) -> dict:
    with mock.patch("learner_client.sync.state_manager.StateManager.save_at_stop"):
        return restart(*arguments)
