"""Blocks travel between any boxes and any ranges. Threads stand for the ranks."""

import itertools
import queue
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from math import prod

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout.ranges import cut_fragment
from decoupled_diloco.values.versions import SLAB
from learner_client.island import transfers
from learner_client.island.blocks import Run, Vector
from learner_client.island.data_parallel import combine_steps
from learner_client.island.parts import parts_of, relieve_root
from learner_client.island.rpc.calls import Call
from learner_client.model.sharding import Holder, Holders, Shard, Sharding

RANKS = range(4)
ONE_MACHINE = [0] * len(RANKS)


def placement_of(held):
    held = list(held)
    names = sorted({holder.name for holder, _ in held})
    shards = (Shard(box, holder.rank, names.index(holder.name)) for holder, box in held)
    return Holders(Sharding(shards), names)


def cuts(draw, size, count):
    inner = draw(st.lists(st.integers(0, size), min_size=count - 1, max_size=count - 1))
    return list(itertools.pairwise([0, *sorted(inner), size]))


@st.composite
def tensors(draw):
    """A shape, a piece of it, and each rank's box or None. Boxes may be empty or repeated."""
    shape = draw(st.lists(st.integers(1, 5), max_size=3))
    counts = draw(
        st.permutations(draw(st.sampled_from([(1, 1, 1), (2, 1, 1), (2, 2, 1), (3, 1, 1)])))
    )
    grid = list(itertools.product(*(cuts(draw, *x) for x in zip(shape, counts, strict=False))))
    others = [draw(st.sampled_from([None, *grid])) for _ in RANKS[len(grid) :]]
    piece = [(0, size) for size in shape]
    if shape:
        dim = draw(st.integers(0, len(shape) - 1))
        start = draw(st.integers(0, shape[dim] - 1))
        piece[dim] = start, draw(st.integers(start + 1, shape[dim]))
    return shape, tuple(piece), draw(st.permutations(grid + others))


def on_ranks(work, ranks=RANKS):
    """Runs ``work(call, rank)`` on all ranks, and returns the results and the messages."""
    mail, sent = {x: queue.SimpleQueue() for x in itertools.permutations(ranks, 2)}, []

    def run(rank):
        def exchange(sends, receives):
            for other, tensor in sends:
                sent.append((rank, other, tensor.numel()))
                mail[rank, other].put(tensor.clone())
            for other, tensor in receives:
                tensor.copy_(mail[other, rank].get(timeout=20).view(tensor.shape))

        return work(Call(rank, exchange), rank)

    with ThreadPoolExecutor(len(ranks)) as pool:
        results = list(pool.map(run, ranks))
    assert all(x.empty() for x in mail.values())
    return results, sent


def cut(tensor, box):
    return tensor[tuple(slice(*x) for x in box)]


@given(st.lists(tensors(), min_size=1, max_size=3), st.data())
def test_ranges_get_their_elements_and_every_holder_gets_them_back(drawn, data):
    runs, pieces, local = [], [], defaultdict(dict)
    for number, (shape, piece, boxes) in enumerate(drawn):
        whole = 1000 * number + 1 + torch.arange(prod(shape), dtype=torch.float32).view(shape)
        names = st.sampled_from(["a", "a", "b", "ab"])  # Tied weights have several.
        held = [
            (Holder(rank, f"{number}{name}"), box)
            for rank, box in enumerate(boxes)
            if box is not None
            for name in data.draw(names)
        ]
        runs.append(Run(piece, placement_of(held)))
        pieces.append(cut(whole, piece).flatten())
        changed = whole.clone()
        cut(changed, piece).neg_()
        for (rank, name, _), box in held:
            local[rank][name] = cut(whole, box).clone(), cut(changed, box)
    expected = torch.cat(pieces)
    owners = data.draw(st.permutations(RANKS))
    ranges = dict(zip(owners, cuts(data.draw, len(expected), len(RANKS)), strict=True))
    machines = data.draw(st.tuples(*(st.integers(0, 2) for _ in RANKS)))

    def there_and_back(call, rank):
        routing = Vector(runs, machines).routing(rank, ranges)
        own = {name: tensor for name, (tensor, _) in local[rank].items()}.get
        vector = transfers.read(call, routing, own)
        transfers.write(call, routing, own, -vector)
        return vector

    vectors, _ = on_ranks(there_and_back)
    assert torch.equal(torch.cat([vectors[rank] for rank in owners]), expected)
    assert all(torch.equal(*pair) for each in local.values() for pair in each.values())


def test_replicas_send_nothing_for_a_push():
    box, weights = ((0, 5), (0, 7)), torch.randn(5, 7)
    vector = Vector(
        [Run(box, placement_of((Holder(rank, "w"), box) for rank in RANKS))], ONE_MACHINE
    )

    def push(call, rank):
        routing = vector.routing(rank, {x: (9 * x, min(9 * x + 9, 35)) for x in RANKS})
        return transfers.read(call, routing, lambda _: weights)

    ranges, sent = on_ranks(push)
    assert torch.equal(torch.cat(ranges), weights.flatten())
    assert not sent


@pytest.mark.parametrize("replicas_per_machine", [1, 2, 4])
@pytest.mark.parametrize("splits", [[1], [2], [2, 1, 2, 1]], ids=["ddp", "hsdp", "experts"])
def test_an_element_enters_a_machine_once_however_many_replicas_it_has(
    splits, replicas_per_machine
):
    per_machine = replicas_per_machine * max(splits)
    ranks = range(3 * per_machine)
    machines = [rank // per_machine for rank in ranks]
    whole = torch.randn(len(splits), 48, 2)
    size = whole.numel() // len(ranks)

    def box_of(rank, split):
        return (0, 48), ((0, 2) if split == 1 else (rank % 2, rank % 2 + 1))

    runs = [
        Run(box_of(0, 1), placement_of((Holder(x, str(i)), box_of(x, split)) for x in ranks))
        for i, split in enumerate(splits)
    ]

    def there_and_back(call, rank):
        routing = Vector(runs, machines).routing(
            rank, {x: (size * x, size * (x + 1)) for x in ranks}
        )
        before = {str(i): cut(whole[i], box_of(rank, x)) for i, x in enumerate(splits)}
        after = {name: torch.zeros_like(x) for name, x in before.items()}
        transfers.write(call, routing, after.get, -transfers.read(call, routing, before.get))
        assert all(torch.equal(after[name], -x) for name, x in before.items())

    _, sent = on_ranks(there_and_back, ranks)
    for machine in range(3):
        entered = sum(n for source, to, n in sent if machines[source] != machine == machines[to])
        assert entered == 2 * whole.numel() // 3


def sharded_by_rows(num_slabs, ranks=RANKS):
    size = num_slabs * SLAB // len(ranks)
    held = [(Holder(rank, "w"), ((i * size, (i + 1) * size),)) for i, rank in enumerate(ranks)]
    return Run(((0, num_slabs * SLAB),), placement_of(held))


@pytest.mark.parametrize("fragment", range(4))
@pytest.mark.parametrize(
    ("runs", "share"),
    [
        ([sharded_by_rows(8)], 0),
        ([sharded_by_rows(8)] * 2, 1 / 2),
        ([sharded_by_rows(4, [2, 3]), sharded_by_rows(4, [0, 1])], 0),
    ],
    ids=["one tensor", "two tensors", "two stages"],
)
def test_ranges_go_to_the_ranks_that_hold_most_of_them(fragment, runs, share):
    vector = Vector(runs, ONE_MACHINE)
    cuts = cut_fragment(fragment, vector.starts[-1], len(RANKS))
    ranges = {x.shard: x[1:] for x in vector.assign_nearest_owners(cuts)}
    assert list(ranges.values()) == [x[1:] for x in cuts]
    sent = sum(transfers.size_of(vector.routing(x, ranges).without(x).reads) for x in RANKS)
    assert sent == share * vector.starts[-1]


def test_ranks_take_turns_at_ranges_of_unequal_length():
    cuts = cut_fragment(1, 5 * SLAB, len(RANKS))
    assert Vector([sharded_by_rows(5)], ONE_MACHINE).assign_nearest_owners(cuts) == cuts


@pytest.mark.parametrize(
    "slabs", [[12], [2, 2, 2, 2], [2, 4, 3, 3], [8, 14, 13, 13], [246, 252, 251, 251]]
)
def test_rank_0_carries_a_few_slabs_fewer(slabs):
    owned = relieve_root(0, cut_fragment(0, sum(slabs) * SLAB, len(slabs)))
    assert [x.num_elements / SLAB for x in owned] == slabs


@given(st.integers(0, 9), st.integers(1, 40 * SLAB), st.integers(1, 9), st.integers(0, 5))
def test_parts_are_whole_slabs_that_cover_a_fragment_once(fragment, size, num_ranks, num_shards):
    owned = relieve_root(fragment, cut_fragment(fragment, size, num_ranks))
    parts = parts_of(fragment, owned, num_shards)
    assert [x.elements.start for x in parts] + [size] == [0] + [x.elements.stop for x in parts]
    assert all(x.elements.start % SLAB == 0 < x.elements.num_elements for x in parts)
    for _, group in itertools.groupby(parts, lambda x: x.elements.shard):
        each = list(group)
        assert [(x.number, x.siblings) for x in each] == [(i, len(each)) for i in range(len(each))]


@pytest.mark.parametrize(
    "steps",
    [
        [(10, 1.0, 2), (10, 1.0, 2), (30, 3.0, 6), (30, 3.0, 6)],
        [(10, 1.0, 2), (0, 9.0, 0), (30, 3.0, 6), (0, 9.0, 0)],
        [(10, None, 2), (0, 1.0, 2), (30, None, 6), (30, 3.0, 6)],
    ],
    ids=["all ranks count", "one rank counts", "the last stage has the loss"],
)
def test_each_batch_counts_once(steps):
    assert combine_steps(steps, [[0, 1], [2, 3]]) == (40, 2.5, 8)


def test_samples_are_counted_on_all_ranks_or_on_none():
    with pytest.raises(UsageError) as caught:
        combine_steps([(1, None, 1), (1, None, None)], [[0], [1]])
    assert caught.value.reason is Reason.CONFIG_INVALID
