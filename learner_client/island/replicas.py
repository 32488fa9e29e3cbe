"""Verifies that the tensors which an island treats as replicas really are replicas.

When an island joins a run, it overwrites all replicas with the run's weights, and each later update
overwrites some of them again. If they are really shards, as with tensor parallelism over plain
tensors, that destroys the model without any error.

Every rank therefore samples a few elements around a step, and rank 0 compares them in *pairs* of
supposed replicas. Shards show up in one of two ways. They *drift* apart, because their gradients
differ. Or they began unequal, and their ranks communicate within one forward pass but exchange no
gradients. All of this runs on the training threads, except for a hook in the backward pass.
"""

import base64
import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.kernels import Floats
from learner_client.island.parameters import IslandParameters
from learner_client.island.rpc.ranks import GROUP_NAME
from learner_client.model.devices import LateCopy
from learner_client.model.frozen import digest_of_weights
from learner_client.model.sharding import Holder
from learner_client.model.tensors import leaves_of, spread_elements
from learner_client.model.views import View, whole_name
from learner_client.private_names import Warn, private_name

_STRICT_STEPS: Final = 4
"""A drift in these first steps is an error. A warm-up may begin with a rate of zero."""
_MAX_DRIFT: Final = 0.25
"""The drift allowed, as a share of a step. Nondeterministic kernels stay far below it."""
_MIN_STEP: Final = 0.05
"""A step counts as at least this share of the longest one, since less may be mere rounding."""
_MAX_LOCAL_STEPS: Final = 64
"""The longest period with which a script may average all its replicas, as in local SGD."""
_MIN_SAMPLES: Final = 32
"""With fewer sampled elements, two replicas' steps may be equal by chance."""

_REMEDY: Final = (
    "If they are shards, describe them with placement=... (docs/islands.md) and begin a new run. "
    "If they are replicas, seed them alike and average their gradients, or pass check_updates=False"
)

Samples = dict[str, str]
"""Elements of a rank's tensors by name, as fp32 in base64."""
Pair = tuple[Holder, Holder]


class _Communication(NamedTuple):
    """A rank's first input, and the ranks in its collectives within and after the forward pass."""

    input_digest: str
    in_forward: list[int]
    after_forward: list[int]


class _RankSamples(NamedTuple):
    """One rank's samples of its weights around a step.

    Attributes:
        before: after the island's last call.
        used: in the backward pass, if there are suspects; otherwise the same as ``before``.
        after: after the optimizer's step.
        first_step: the communication in the first step; None in all later steps.
    """

    before: Samples
    used: Samples
    after: Samples
    first_step: _Communication | None


class ReplicaCheck:
    """Compares samples of the replicas in the first steps, and then ever more rarely.

    Replicas that a step has moved apart are *suspects*. The script may average them after the
    island's step, so they count as shards only if they still differ in the next backward pass.

    Creating it is a collective. It leaves out what DTensor or DDP keeps equal.

    Args:
        parts: this rank's modules, with their wrappers.
        warn: called with a warning if PyTorch lacks a private name that the check needs.
    """

    def __init__(
        self, parameters: IslandParameters, parts: Sequence[nn.Module], warn: Warn
    ) -> None:
        ranks = parameters.ranks
        own = parameters.own
        self._ranks = ranks
        self._own = own
        self._parts = parts
        self._num_steps = 0
        self._has_warned = False
        # Known shards communicate in the forward pass anyway, so `_judge_first_step` could conclude
        # nothing. A rank that has any therefore takes no initial samples.
        has_known_shards = any(isinstance(x, DTensor | View) for x in own.named.values())
        plain_names = [
            k for k, x in own.named.items() if x.requires_grad and not isinstance(x, DTensor)
        ]
        unwrapped = (getattr(x, "_orig_mod", x) for x in parts)  # Without torch.compile.
        ddps = [x for x in unwrapped if isinstance(x, DistributedDataParallel)]
        ignored = _ignored_by(ddps)
        self._names_ignored_by_ddp = {name for name in plain_names if own.named[name] in ignored}
        # DDP keeps its group equal, so the first rank stands for all, except in what DDP ignores.
        is_first = not any(x.process_group.rank() for x in ddps)
        checked_names = plain_names if is_first else sorted(self._names_ignored_by_ddp)
        self._pairs = _pair_replicas(parameters, checked_names)
        self._sampled_names = {x.name for pair in self._pairs for x in pair if x.rank == ranks.rank}
        # An all-gather.
        initial_by_rank = ranks.share({} if has_known_shards else self._sample())
        self._initially_unequal = [
            (a, b)
            for a, b in self._pairs
            if initial_by_rank[a.rank]
            and initial_by_rank[b.rank]
            and initial_by_rank[a.rank][a.name] != initial_by_rank[b.rank][b.name]
        ]
        # Under local SGD, true replicas drift until the script averages them. That is plausible
        # only if nothing else hints at shards.
        self._may_step_locally = not (
            has_known_shards or self._names_ignored_by_ddp or self._initially_unequal
        )
        self._suspects: list[Pair] = []
        self._suspected_at_step = 0
        self._extra_sampled_step = 0
        ranks.orders.add(self._sample_next_step)  # Lets rank 0 call it on all ranks.
        self._before: Samples = {}
        self._used: Samples = {}
        self._first_step = _FirstStep(warn)
        self._hooks = contextlib.ExitStack()

    def look_ahead(self) -> None:
        """Samples the weights and installs the hooks, if the next step is to be compared.

        Every rank calls it after every call of the island, which may have written updates.
        """
        self.close()
        self._before = self._sample() if self._is_due(self._num_steps + 1) else {}
        if self._extra_sampled_step > self._num_steps:
            # A hook on the parameters sees every loop, whatever it calls and however it steps.
            trained = (x for part in self._parts for x in part.parameters() if x.requires_grad)
            for parameter in trained:
                self._hooks.enter_context(parameter.register_hook(self._on_gradient))  # type: ignore[no-untyped-call]
        if self._initially_unequal and self._num_steps == 0:
            for part in self._parts:
                hook = part.register_forward_pre_hook(self._first_step.on_input, with_kwargs=True)
                self._hooks.enter_context(hook)
                self._hooks.enter_context(part.register_forward_hook(self._first_step.on_output))

    def after_step(self) -> _RankSamples | None:
        """Counts an inner step, and returns this rank's part of the argument of `judge`."""
        self._num_steps += 1
        if not self._is_due(self._num_steps):
            return None
        first_step = self._first_step.result() if self._num_steps == 1 else None
        return _RankSamples(self._before, self._used or self._before, self._sample(), first_step)

    def close(self) -> None:
        """Removes the hooks, which watch only one step. Idempotent."""
        self._hooks.close()

    def judge(self, results: Sequence[Any]) -> str:
        """Returns a warning, or nothing. Rank 0 calls it with all results of `after_step`.

        Raises:
            UsageError: ``LAYOUT_MISMATCH`` if the first steps show that they are no replicas.
        """
        is_sampled = results[0] is not None  # All ranks sample the same steps.
        if not is_sampled or self._has_warned:
            return ""
        rows = [_RankSamples(*x) for x in results]
        warning = self._judge_first_step(rows) if self._num_steps == 1 else ""
        if self._suspects:
            warning = self._judge_suspects(rows)
        else:
            self._suspects = list(self._find_drifting(rows))
            self._suspected_at_step = self._num_steps
        if self._suspects:
            self._ranks.run(self._sample_next_step)  # On all ranks.
        return warning

    @property
    def is_undecided(self) -> bool:
        """Whether this step has new suspects, so that the next one may refuse the model."""
        return bool(self._suspects) and self._suspected_at_step == self._num_steps <= _STRICT_STEPS

    def _sample_next_step(self) -> None:
        """Has the next step compared too, with the weights that it uses."""
        self._extra_sampled_step = self._num_steps + 1
        self._used = {}

    @torch.utils.hooks.unserializable_hook  # type: ignore[untyped-decorator]
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _on_gradient(self, _: Tensor) -> None:
        """Samples the weights at the step's first gradient, after any averaging by the script."""
        self._used = self._used or self._sample()

    def _judge_suspects(self, rows: Sequence[_RankSamples]) -> str:
        """Clears the suspects that the script has made equal again, and judges the others.

        A drift that began in the first steps raises, and a later one returns a warning. A script
        that may be using local SGD gets a warning, and `_MAX_LOCAL_STEPS` to average its replicas.
        """
        suspects = []
        apart = []
        for pair in self._suspects:
            # The distance between the two replicas at each of the three moments.
            before, used, after = map(_distance, *_samples_of(pair, rows))
            if min(used, after) >= _MAX_DRIFT * before:
                suspects.append(pair)
                if before:  # Otherwise an update has made them equal, which says nothing.
                    apart.append(pair)
        num_waited = self._num_steps - self._suspected_at_step
        self._suspects = suspects if num_waited < _MAX_LOCAL_STEPS else []
        if not apart:
            return ""
        a, b = apart[0]
        error = _mismatch_error(a.name, f"drifts apart between ranks {a.rank} and {b.rank}")
        if self._suspected_at_step > _STRICT_STEPS:
            self._has_warned = True
            self._suspects = []
            return error.message
        if self._suspects and self._may_step_locally and not self._keeps_some_equal(rows):
            return error.message if num_waited == 1 else ""
        raise error

    def _keeps_some_equal(self, rows: Sequence[_RankSamples]) -> bool:
        """Whether some replicas moved identically in this step, as layers around experts do."""
        longest = 0.0
        longest_together = 0.0
        for pair in self._pairs:
            (_, used, after), (_, their_used, their_after) = _samples_of(pair, rows)
            step = _distance(used, after)
            longest = max(longest, step)
            is_together = np.array_equal([used, after], [their_used, their_after])
            if is_together and len(after) >= _MIN_SAMPLES:
                longest_together = max(longest_together, step)
        # Weight decay alone also moves replicas together, but not that far.
        return longest_together > longest / 2

    def _judge_first_step(self, rows: Sequence[_RankSamples]) -> str:
        """Looks for shards that the join has made equal, and that got equal gradients.

        Those never drift. It returns a warning if their ranks communicate within a forward pass on
        the same input, which true replicas may do too, as with SyncBatchNorm. It raises if they
        also exchange nothing afterwards, because replicas would average their gradients.
        """
        inputs, in_forward, after_forward = zip(*(x.first_step or () for x in rows), strict=True)
        warning = ""
        for a, b in self._initially_unequal:
            if a.name in self._names_ignored_by_ddp:
                finding = "is ignored by DDP and began with different weights on the ranks"
                warning = warning or _mismatch_error(a.name, finding).message
            if inputs[a.rank] != inputs[b.rank] or b.rank not in in_forward[a.rank]:
                continue
            finding = (
                f"began with different weights on ranks {a.rank} and {b.rank}, which compute one "
                "forward pass together"
            )
            # If only one rank has stepped, the script may broadcast its weights next.
            is_equal = rows[a.rank].after[a.name] == rows[b.rank].after[b.name]
            if is_equal and b.rank not in _find_linked_ranks(a.rank, after_forward):
                raise _mismatch_error(a.name, f"{finding} and exchange no gradients")
            warning = warning or _mismatch_error(a.name, finding).message
        return warning

    def _find_drifting(self, rows: Sequence[_RankSamples]) -> Iterator[Pair]:
        """Yields the pairs that are far apart after this step, compared with the step's length."""
        found = []
        longest = 0.0
        for pair in self._pairs:
            (old, _, new), (their_old, _, their_new) = _samples_of(pair, rows)
            step = max(_distance(old, new), _distance(their_old, their_new))
            longest = max(longest, step)
            # A script may step each tensor on one rank, and broadcast it after the island's step.
            have_both_moved = _distance(old, their_new) and _distance(their_old, new)
            if have_both_moved:
                found.append((pair, _distance(new, their_new), step))
        for pair, drift, step in found:
            if drift > _MAX_DRIFT * max(step, _MIN_STEP * longest):
                yield pair

    def _is_due(self, step: int) -> bool:
        """Whether the replicas are compared at a step."""
        is_regular = step <= _STRICT_STEPS or step.bit_count() == 1  # A power of two.
        return bool(self._pairs) and (is_regular or step == self._extra_sampled_step)

    def _sample(self) -> Samples:
        copy = LateCopy(spread_elements(self._own.weights(name)) for name in self._sampled_names)
        return dict(zip(self._sampled_names, map(_encode, copy.result()), strict=True))


class _FirstStep:
    """Records the ranks that this one communicates with, starting at its first training input."""

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._input_digest = ""
        self._can_count = True
        self._counts: dict[tuple[int, ...], float] = {}
        self._in_forward: set[int] = set()
        self._after_forward: set[int] = set()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def on_input(self, _: nn.Module, *arguments: object) -> None:
        """Before a forward pass: counts collectives since the last one, or begins to record."""
        self._after_forward |= self._take_peers()
        if not self._input_digest and torch.is_grad_enabled():
            tensors = (x for x in leaves_of(arguments) if type(x) is Tensor)
            self._input_digest = b"".join(digest_of_weights(x) or b"" for x in tensors).hex()
            self._counts = self._count()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def on_output(self, *_: object) -> None:
        self._in_forward |= self._take_peers()

    def result(self) -> _Communication:
        after_forward = self._after_forward | self._take_peers()
        return _Communication(self._input_digest, list(self._in_forward), list(after_forward))

    def _take_peers(self) -> set[int]:
        """Returns the ranks of the groups that have been used since the last call."""
        if not self._input_digest:  # The recording has not begun.
            return set()
        before = self._counts
        self._counts = self._count()
        used = (group for group, count in self._counts.items() if count != before.get(group, 0))
        return {rank for group in used for rank in group}

    def _count(self) -> dict[tuple[int, ...], float]:
        """Returns `_count_collectives`. After one failure it stays empty, and warns no more."""
        counts = _count_collectives(self._warn) if self._can_count else None
        self._can_count = counts is not None
        return counts or {}


def _pair_replicas(parameters: IslandParameters, names: Sequence[str]) -> list[Pair]:
    """Pairs the first replica of each shard with each of the others. A collective.

    ``names`` are the parameters that this rank wants to have compared.
    """
    model = parameters.model
    # An all-gather that lists equal values once, with each rank's index in that list.
    distinct_lists, index_by_rank = parameters.ranks.share_distinct(
        list(filter(model.has_replicas, names))
    )
    name_sets = list(map(set, distinct_lists))
    names_by_rank = [name_sets[index] for index in index_by_rank]
    # A name that only rank 0 lists, as under DDP, has no pair on another rank.
    wanted = {whole_name(name) for index in set(index_by_rank[1:]) for name in name_sets[index]}
    pairs = []
    for name, spec in model.specs.items():
        if wanted.isdisjoint((name, *spec.aliases)):
            continue
        for holders in model.placements[name].list_sources():
            replicas = [x for x in holders if x.name in names_by_rank[x.rank]]
            pairs += [(replicas[0], other) for other in replicas[1:]]
    return pairs


def _samples_of(pair: Pair, rows: Sequence[_RankSamples]) -> list[list[Floats]]:
    """Returns the samples ``before``, ``used`` and ``after`` of each of two replicas."""
    named = ((replica.name, rows[replica.rank]) for replica in pair)
    return [[_decode(x[name]) for x in (row.before, row.used, row.after)] for name, row in named]


def _find_linked_ranks(rank: int, peers: Sequence[Sequence[int]]) -> set[int]:
    """Returns the ranks that are linked to one, also through others, given each rank's peers."""
    found = set[int]()
    new = {rank}
    while new:
        found |= new
        new = {x for each in new for x in peers[each]} - found
    return found


def _ignored_by(wrappers: Sequence[DistributedDataParallel]) -> set[Tensor]:
    """Returns the parameters that DDP was told neither to broadcast nor to average."""
    return {
        parameter
        for wrapper in wrappers
        for name, parameter in wrapper.module.named_parameters()
        if name in wrapper.parameters_to_ignore
    }


def _count_collectives(warn: Warn) -> dict[tuple[int, ...], float] | None:
    """Returns the collectives that this process has started in the script's groups, by their ranks.

    A backend that does not count yields NaN, so its group always seems to have been used. The
    result is None if this version of PyTorch has no such counter.
    """
    without = "shards that get equal gradients pass for replicas"
    groups = private_name(
        "torch.distributed.distributed_c10d:_world.pg_map", without=without, warn=warn
    )
    counter = "torch.distributed:ProcessGroup._get_sequence_number_for_group"
    if groups is None or private_name(counter, without=without, warn=warn) is None:
        return None
    counts = defaultdict[tuple[int, ...], float](float)
    # The groups that are named ``GROUP_NAME`` are this library's own.
    for group in (x for x in list(groups) if x.group_desc != GROUP_NAME):
        try:
            count = group._get_sequence_number_for_group()
        except RuntimeError:
            count = math.nan
        counts[tuple(dist.get_process_group_ranks(group))] += count
    return counts


def _encode(values: Tensor) -> str:
    return base64.b64encode(values.float().numpy().tobytes()).decode()


def _decode(text: str) -> Floats:
    return np.frombuffer(base64.b64decode(text), np.float32)


def _distance(values: Floats, others: Floats) -> float:
    """Returns the mean distance of two samples, or 0 if either is not finite."""
    with np.errstate(all="ignore"):
        return float(np.nan_to_num(np.abs(values - others).mean(), posinf=0))


def _mismatch_error(name: str, finding: str) -> UsageError:
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"parameter {whole_name(name)!r} {finding}, but the island takes plain tensors of one name "
        f"for replicas. {_REMEDY}",
        tensor=whole_name(name),
    )
