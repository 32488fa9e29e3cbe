"""However a learner recovers, its next steps are about as long as an undisturbed learner's."""

from functools import partial

import pytest
from torch import optim

from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.transfer import OutgoingTensors
from learner_client.model.group_values import GROUPS
from learner_client.model.safetensors_io import noted
from tests.support.learner.step_lengths import (
    WAYS,
    GroupAdam,
    TorchTrainee,
    compare_steps,
    is_about_one,
)
from tests.support.messages import mentions
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio

BUILT_IN = [x for x in vars(optim).values() if isinstance(x, type) and x is not optim.Optimizer]
OPTIONS = {
    optim.SGD: {"momentum": 0.9},
    # On noisy batches, L-BFGS would otherwise diverge.
    optim.LBFGS: {"max_iter": 2, "history_size": 4, "line_search_fn": "strong_wolfe"},
    # Its steps grow to their limit. With the defaults, each update changes them severalfold.
    optim.Rprop: {"lr": 1e-6, "etas": (0.999, 1.05), "step_sizes": (1e-6, 1e-4)},
}


@pytest.mark.parametrize("way", [WAYS[0], *for_release(*WAYS[1:])])
@pytest.mark.parametrize("is_tensor", [False, *for_release(True)])
async def test_a_step_count_in_the_group_is_recovered(tmp_path, caplog, way, is_tensor):
    create = partial(TorchTrainee, partial(GroupAdam, capturable=is_tensor))
    assert is_about_one(await compare_steps(create, way, tmp_path))
    assert "FRESH_STATE" not in caplog.text


@pytest.mark.release
async def test_a_snapshot_that_the_script_captures_has_the_groups(tmp_path):
    create = partial(TorchTrainee, GroupAdam, captures=True)
    assert is_about_one(await compare_steps(create, "snapshot", tmp_path))


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", BUILT_IN)
async def test_every_optimizer_of_pytorch_is_recovered(tmp_path, caplog, kind, way):
    optimizer = partial(kind, **OPTIONS.get(kind, {}))
    create = partial(TorchTrainee, optimizer, is_sparse=kind is optim.SparseAdam)
    assert is_about_one(await compare_steps(create, way, tmp_path))
    assert "FRESH_STATE" not in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("kind", [GroupAdam, optim.Adam])
async def test_a_peer_that_sends_no_groups_gives_a_warning_if_they_matter(
    tmp_path, caplog, monkeypatch, kind
):
    def send_without_groups(registry, _donate):
        state = registry._inner.capture()
        return OutgoingTensors(noted(state, {k: x for k, x in state.notes.items() if k != GROUPS}))

    monkeypatch.setattr(Registry, "outgoing", send_without_groups)
    ratio = await compare_steps(partial(TorchTrainee, kind), "peer", tmp_path)
    assert is_about_one(ratio) == (kind is optim.Adam)
    assert mentions(caplog.text, "FRESH_STATE", "values step", "start this") == (kind is GroupAdam)
