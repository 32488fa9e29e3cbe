"""The three outer optimizers, against their formulas written down in fp64."""

import pytest
import torch
from hypothesis import assume, example, given
from hypothesis import strategies as st

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.kernels import Units
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.outer.optimizer import locally
from decoupled_diloco.outer.optimizers.heloco import correcting
from decoupled_diloco.outer_registry import BUILT_IN
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB, Version
from synchronizer_server.fragments.merger import Merger, difference
from tests.support.messages import raises
from tests.support.properties import examples
from tests.support.run_settings import paper_settings

SCALES = st.sampled_from([0.0, 1e-12, 1e-4, 0.3, 1.0, 50.0, 1e25])
MOMENTA = st.floats(0, 0.95)


def one_fragment(*sizes):
    specs = [TensorSpec(name=f"w{i}", shape=(n,), dtype="float32") for i, n in enumerate(sizes)]
    return build_layout(specs, strategy=Strategy.BALANCED, num_fragments=1, overlap=0)


def plainly_corrected(d, m):
    if d.norm() < 1e-8 or m.norm() < 1e-8:
        return d
    u, v = d / d.norm(), m / m.norm()
    c, confidence = u @ v, d.norm() / (d.norm() + 3 * m.norm() + 1e-8)
    assume(min(abs(c), abs(c - 0.2)) > 1e-4)  # the rule jumps there, so rounding decides
    if c >= 0.2:
        return d
    if c < 0:
        return d - min(0.5 * -c * confidence, 0.5) * c * d.norm() * v
    turn = min((1 - c) * confidence, 1)
    mixed = (1 - turn) * u + turn * v
    return d.norm() * mixed / mixed.norm()


def plain_rda(vectors, weights):
    radius = sum(w * v.norm() for v, w in zip(vectors, weights, strict=True)) / sum(weights)
    direction = sum(w * v / v.norm() for v, w in zip(vectors, weights, strict=True))
    return radius * direction / direction.norm()


@given(st.floats(-1, 1), SCALES, SCALES, MOMENTA)
@example(-0.6, 1.0, 0.3, 0.4)
@example(0.19, 1.0, 0.3, 0.4)
@example(0.21, 1.0, 0.3, 0.4)
def test_the_correction_is_the_formula_and_neither_lengthens_nor_turns_away(c, size, history, mu):
    d, b = size * torch.tensor([c, (1 - c * c) ** 0.5]), torch.tensor([history, 0.0])
    before = torch.cat([d, b])
    found = torch.from_numpy(locally(correcting(d.numpy(), b.numpy(), Units([2]), mu))).double()
    assert (found - plainly_corrected(d.double(), (1 - mu) * b.double())).norm() <= 1e-5 * size
    assert found.norm() <= size * (1 + 1e-5)
    assert found[0] >= d[0] - 1e-6 * size
    assert torch.equal(torch.cat([d, b]), before)


@pytest.mark.parametrize("optimizer", [x for x in BUILT_IN if x != "cgad"])
@examples(20)
@given(rate=st.floats(0.1, 1.5), mu=MOMENTA, seed=st.integers(0, 999), size=st.integers(8, 40))
@example(rate=0.7, mu=0.9, seed=1, size=SLAB + 5)
def test_rounds_of_fresh_and_stale_pushes_follow_the_formulas(optimizer, rate, mu, seed, size):
    layout, rng = one_fragment(size, 9), torch.Generator().manual_seed(seed)
    sizes = [piece.num_elements for piece in layout.fragments[0].pieces]
    run = paper_settings(
        outer_optimizer=optimizer,
        outer_learning_rate=rate,
        outer_momentum=mu,
        codec_up="fp32",
        codec_down="fp32",
    )
    merger, first = Merger(layout, run, 1), torch.randn(size + 9, generator=rng)
    state = FragmentState.seeded(first.numpy())
    x, m, weights = first.double(), torch.zeros(size + 9).double(), (1.0, 3.0)
    for step in range(1, 5):
        fresh, stale = torch.randn(2, size + 9, generator=rng)
        for push, weight, base in zip((fresh, stale), weights, (None, first), strict=True):
            staged, _ = merger.decode("fp32", get_codec("fp32").encode(push.numpy()), 0)
            shift = None if base is None else difference(state.published, base.numpy())
            merger.add(step, 0, staged, weight, shift=shift, momentum=state.momentum)
        state = merger.merge(step, 0, Version(1, step - 1, state.digest()), state).state

        whole = (x, m, fresh.double(), stale + x - first)
        for theta, momentum, *pushes in zip(*(v.split(sizes) for v in whole), strict=True):
            if optimizer == "heloco":
                g = plain_rda([plainly_corrected(d, momentum) for d in pushes], weights)
                momentum.copy_(mu * momentum + (1 - mu) * g)
            else:
                g = plain_rda(pushes, weights)
                momentum.copy_(mu * momentum + g)
            theta.sub_(rate * (g if optimizer == "sgd" else g + mu * momentum))
        assert (torch.from_numpy(state.published) - x).norm() < 1e-4 * x.norm()


def test_an_unknown_optimizer_is_refused_with_those_that_there_are():
    with raises(Reason.CONFIG_INVALID, "nesterov, sgd", kind=UsageError):
        paper_settings(outer_optimizer="adam")


def test_defaults_of_an_optimizer_yield_to_given_and_stored_values():
    def load(stored, **flags):
        environ = {"DILOCO_OUTER_OPTIMIZER": "CGAD"}
        run = load_settings(RunSettings, flags=flags, environ=environ, defaults=stored).value
        return run.outer_learning_rate, run.outer_momentum

    assert load({}) == (0.001, 0.9)
    assert load({"outer_momentum": 0.5}, outer_learning_rate=0.02) == (0.02, 0.5)
    assert load({}, outer_optimizer="heloco") == (0.4, 0.7)
    with raises(Reason.CONFIG_CONFLICT, "outer_learning_rate", 0.4, "cgad", 0.001, kind=UsageError):
        load({"outer_learning_rate": 0.4})
