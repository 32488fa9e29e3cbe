"""Optimizers whose ranks keep different state, and the cases of island/test_state.py."""

import time
import warnings
from itertools import islice
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.utils.data import DataLoader, DistributedSampler

from decoupled_diloco import machine
from learner_client import Island, Learner, OptimizerState
from learner_client.checkpoint import rank_files
from learner_client.core.progress import ProgressMeter, note_progress
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.tensors import local_tensor
from tests.support.learner import island_cases as cases
from tests.support.learner.step_lengths import GroupAdam
from tests.support.run_settings import paper_settings


class PerRank(torch.optim.Optimizer):
    """Its step runs collectives, and keeps momentum in one of several ways."""

    def __init__(self, parameters, way: str) -> None:
        super().__init__(parameters, {"way": way})

    @torch.no_grad()
    def step(self) -> None:
        rank, size = dist.get_rank(), dist.get_world_size()
        [group] = self.param_groups
        for index, p in enumerate(group["params"]):
            own = local_tensor(p.grad).clone()
            dist.all_reduce(own.sum())
            kept = {
                "rows": lambda x: x.chunk(size)[rank],
                "owner": lambda x, is_ours=index % size == rank: x if is_ours else None,
                "unequal": lambda x: x,
                "local": lambda x: x,
            }[group["way"]](own + rank)
            if kept is not None:
                slots = self.state[p]
                slots["momentum"] = slots.get("momentum", 0) + kept
                slots["history"] = [*slots.get("history", ()), torch.tensor(rank)]


def build(way: str):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(x, x + 4, bias=False) for x in range(8, 32, 4)))
    model.register_buffer("seen", torch.zeros(()))
    if way in ("muon", "local"):
        fully_shard(model, mesh=cases.mesh(4))
    if way == "muon":
        return model, torch.optim.Muon(model.parameters())
    if way == "equal":
        return model, torch.optim.AdamW(model.parameters())
    return model, PerRank(model.parameters(), way)


def train(model, optimizer) -> None:
    optimizer.zero_grad()
    model(torch.ones(2, 8)).square().mean().backward()
    model.seen += 1 + (dist.get_rank() if dist.is_initialized() else 0)
    optimizer.step()


def described(model, optimizer) -> list:
    def values(x):
        return list(map(values, x)) if isinstance(x, list) else repr(local_tensor(x).tolist())

    slots = [optimizer.state.get(p, {}) for p in model.parameters()]
    return [{key: [type(x).__name__, values(x)] for key, x in sorted(y.items())} for y in slots]


def restart(way: str, folder: str, num_steps: int, kind=Island) -> dict:
    """Runs a script from its start to a clean stop."""
    model, optimizer = build(way)
    options = {"mode": "local", "settings": paper_settings(num_fragments=3, overlap=1)}
    with kind(model, optimizer, tokens_per_step=1, checkpoints=folder, **options) as learner:
        for _ in range(num_steps):
            train(model, optimizer)
    source = learner.status.state_source
    return {"state": described(model, optimizer), "seen": model.seen.item(), "source": source}


def restart_alone(way: str, folder: str) -> dict:
    return restart(way, folder, 0, Learner)


def memory_warnings(kind: str, folder: str, room: float) -> list[str]:
    """Two ranks share each limit, which has ``room`` bytes left per parameter of the model."""
    model = cases.spread(kind)
    optimizer = torch.optim.AdamW(model.parameters())
    num_bytes = round(room * sum(x.numel() for x in model.parameters()))
    group = machine.MemoryGroup(f"pod-{dist.get_rank() // 2}", num_bytes, 0)
    options = {"mode": "local", "settings": paper_settings(num_fragments=3, overlap=1)}
    with (
        mock.patch.object(machine, "memory_groups", return_value=[group]),
        mock.patch("learner_client.state.connection.SharedConnection.warn") as warn,
        Island(model, optimizer, tokens_per_step=1, checkpoints=folder, **options),
    ):
        for _ in range(2):
            cases.train(model, optimizer)
    return [x.args[0] for x in warn.call_args_list]


def hand_over(way: str) -> list:
    donor, taker = (cases.side_of(*build(way), Ranks(240)) for _ in range(2))
    train(donor.model, donor.optimizer)
    cases.give_to(taker, cases.given_by(donor))
    cases.close_sides()
    given, taken = (described(x.model, x.optimizer) for x in (donor, taker))
    assert taken == given
    train(taker.model, taker.optimizer)
    return taken


def hand_over_to_other_sharding() -> list:
    """State by rows of replicated weights goes to an island that shards them."""
    donor, taker = (cases.side_of(*build(way), Ranks(240)) for way in ("rows", "local"))
    train(donor.model, donor.optimizer)
    given = cases.given_by(donor)
    found = cases.refusal(lambda: cases.give_to(taker, given))
    cases.close_sides()
    assert not taker.optimizer.state
    return found


def restart_with_slow_rank(folder: str) -> bool:
    """Rank 2 reads until rank 0 has counted its progress ten times after reading its own file."""
    meter, load, mark = ProgressMeter(), rank_files.load_training_state, f"{folder}/noticed"

    def slow(path):
        give_up = time.monotonic() + 60
        while dist.get_rank() == 2 and not Path(mark).exists():
            assert time.monotonic() < give_up
            note_progress()
            time.sleep(0.01)
        return load(path)

    def count() -> None:
        meter.advance()
        if meter.count == 10:
            Path(mark).touch()

    with (
        mock.patch.object(rank_files, "load_training_state", slow),
        mock.patch(
            "learner_client.island.registry.note_progress", count if not dist.get_rank() else int
        ),
    ):
        return restart("local", folder, 0)["source"] == "checkpoint"


def restore_other_placements() -> None:
    """State of a sharded parameter is replicated, sharded differently, plain, or a scalar."""
    model, donor = build("local")
    taker, weight, mesh = PerRank(model.parameters(), "local"), model[0].weight, cases.mesh(4)
    given = donor.state[weight] = {
        "like": weight.detach() * 2,
        "replicated": distribute_tensor(torch.ones(5, 1), mesh, [Replicate()]),
        "by columns": distribute_tensor(torch.arange(14.0).view(2, 7), mesh, [Shard(1)]),
        "scalar": distribute_tensor(torch.tensor(3.0), mesh, [Replicate()]),
        "plain": local_tensor(weight) + 1,
    }
    OptimizerState(model, taker).restore(OptimizerState(model, donor).capture())
    for key, value in taker.state[weight].items():
        assert (type(value), value.shape) == (type(given[key]), given[key].shape)
        assert getattr(value, "placements", None) == getattr(given[key], "placements", None)
        assert torch.equal(local_tensor(value), local_tensor(given[key]))
    assert taker.state[weight].keys() == given.keys()


def hash_of_text() -> int:
    return hash("text")


def read_data(folder: str, num_shares: int, num_steps: int) -> list[list[int]]:
    """Returns this rank's batches in the README's loop, with a global batch of eight samples."""
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(1, 2), nn.Linear(2, 1)))
    optimizer = torch.optim.AdamW(model.parameters())
    batches = []
    with Island(
        model,
        optimizer,
        tokens_per_step=1,
        data_parallel=(dist.get_rank() % num_shares, num_shares),
        mode="local",
        settings=paper_settings(num_learners=1),
        checkpoints=folder,
    ) as island:
        index, count = island.rank_shard
        sampler = DistributedSampler(range(40), count, index)
        loader = DataLoader(range(40), 8 // count, sampler=sampler)
        for batch in islice(island.batches(loader), num_steps):
            model(batch[:, None].float()).sum().backward()
            optimizer.step()
            batches.append(batch.tolist())
    return batches


def build_optimized(kind: str, name: str = "GroupAdam"):
    """Returns a model and its optimizer, which "zero" divides among the ranks."""
    create = getattr(torch.optim, name, GroupAdam)
    options = {"lr": 1e-3} | ({"momentum": 0.9} if name == "SGD" else {})
    model = cases.spread("ddp" if kind == "zero" else kind)
    if kind != "zero":
        return model, create(model.parameters(), **options)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # PyTorch's own use of torch.jit
        from torch.distributed.optim import ZeroRedundancyOptimizer

    return model, ZeroRedundancyOptimizer(model.parameters(), create, **options)


def measure_steps(model, optimizer, num_steps: int) -> float:
    """Trains, and returns the length of the way that the whole model has gone."""

    def read():
        return torch.cat([torch.tensor(cases.whole(x)).flatten() for x in model.parameters()])

    before = read()
    for _ in range(num_steps):
        cases.train(model, optimizer)
    return float((read() - before).norm())


def compare_steps_from_peer(name: str, giving: str, taking: str) -> float:
    """Returns the taker's next 100 steps as a multiple of its donor's, from equal weights."""
    donor, taker = (cases.side_of(*build_optimized(x, name), Ranks(240)) for x in (giving, taking))
    measure_steps(donor.model, donor.optimizer, 30)
    with torch.no_grad():
        for own, given in zip(taker.model.parameters(), donor.model.parameters(), strict=True):
            values = torch.tensor(cases.whole(given))
            if isinstance(own, DTensor):
                values = distribute_tensor(values, own.device_mesh, own.placements)
            own.copy_(values)
    cases.give_to(taker, cases.given_by(donor))
    cases.close_sides()
    found, expected = (measure_steps(x.model, x.optimizer, 100) for x in (taker, donor))
    return found / expected


def compare_steps_from_checkpoint(name: str, saving: str, loading: str, folder: str) -> float:
    """Returns the 100 steps after a restart as a multiple of those without one."""

    def run(kind: str, run_name: str, *phases: int) -> float:
        model, optimizer = build_optimized(kind, name)
        settings = paper_settings(num_fragments=3, overlap=1)
        options = {"mode": "local", "settings": settings, "checkpoints": f"{folder}/{run_name}"}
        with Island(model, optimizer, tokens_per_step=1, **options):
            return [measure_steps(model, optimizer, x) for x in phases][-1]

    run(saving, "parts", 30)
    return run(loading, "parts", 100) / run(saving, "whole", 30, 100)


def hand_over_counts_by_rank() -> int:
    donor, taker = (cases.side_of(*build_optimized("fsdp"), Ranks(240)) for _ in range(2))
    cases.train(donor.model, donor.optimizer)
    donor.optimizer.param_groups[0]["step"] += dist.get_rank()
    cases.give_to(taker, cases.given_by(donor))
    cases.close_sides()
    return taker.optimizer.param_groups[0]["step"]
