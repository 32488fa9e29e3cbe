"""The four kinds of a JAX learner's state: who gets each, and what NaN and updates do to it."""

import asyncio
import time
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import torch
from flax import jax_utils, linen, nnx
from flax.training.train_state import TrainState
from jax.experimental.layout import Format, Layout
from optax import contrib

from learner_client import UsageError
from learner_client.integrations.jax import JaxLearner, load_published
from learner_client.integrations.jax.axes import describe_leaves
from learner_client.integrations.jax.learner import NewArrays
from learner_client.integrations.jax.misplaced import CopyCheck
from learner_client.integrations.jax.parameters import TreeParameters
from learner_client.integrations.jax.state import PrivateState, TreeState
from learner_client.integrations.jax.trees import Tree, convert_like, to_torch
from tests.support.learner import step_lengths
from tests.support.learner.published_kit import synchronizer
from tests.support.learner.step_lengths import WAYS, compare_steps, is_about_one, joined
from tests.support.messages import mentions
from tests.support.run_settings import run_settings
from tests.support.synchronizer.fake_learner import serving
from tests.trainers.jax_layouts import lay_out

pytestmark = pytest.mark.release

ADAM = optax.adam(1e-3)
OPTIMIZERS = {
    "adamw": optax.adamw(1e-3),
    "sgd": optax.sgd(0.1, momentum=0.9),
    "adafactor": optax.adafactor(1e-2, min_dim_size_to_factor=8),
    "lion": optax.lion(1e-3),
    "noisy": optax.noisy_sgd(0.01, key=0),
    "muon": contrib.muon(1e-2),
    "prodigy": contrib.prodigy(),
    "madgrad": contrib.madgrad(1e-3),
    "scheduled": optax.adam(optax.linear_schedule(1e-5, 1e-3, 150)),
    "injected": optax.inject_hyperparams(optax.adam)(1e-3),
    "accumulating": optax.MultiSteps(ADAM, 2),
    "if finite": optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(1.0), ADAM), 3),
    "partitioned": optax.partition(
        {"a": ADAM, "b": optax.rmsprop(1e-3)}, dict.fromkeys("uvw", "a") | {"x": "b"}
    ),
    "masked": optax.chain(
        optax.masked(optax.scale_by_adam(), dict.fromkeys("uvw", True) | {"x": False}),
        optax.scale(-1e-3),
    ),
    "smoothed": optax.chain(ADAM, optax.ema(0.9)),
    "on plateau": optax.chain(ADAM, contrib.reduce_on_plateau(accumulation_size=1000)),
}


def create_params():
    random = np.random.default_rng(0)
    return jax.device_put({x: random.normal(size=(16, 16)).astype(np.float32) for x in "uvwx"})


def create_local(params, opt_state, **options):
    settings = run_settings(num_fragments=2, overlap=1, sync_interval=2)
    return JaxLearner(params, opt_state, learner_id="a", mode="local", settings=settings, **options)


@partial(jax.jit, static_argnums=0)
def descend(optimizer, params, opt_state, noise):
    gradients = jax.tree.map(lambda x: (x + noise) / 16, params)
    transformation = optax.with_extra_args_support(optimizer)
    updates, opt_state = transformation.update(gradients, opt_state, params, value=1.0)
    return optax.apply_updates(params, updates), opt_state, optax.tree.norm(updates)


class Trainee:
    """A script with noisy gradients, so that its steps keep a steady length."""

    def __init__(self, optimizer, **options):
        self._optimizer = optimizer
        params = create_params()
        descend(optimizer, params, optimizer.init(params), np.zeros((16, 16), np.float32))
        self.learner = JaxLearner(params, optimizer.init(params), axes={"*": "in out"}, **options)

    def step(self, scale=1.0):
        """Returns the length of two steps, of which an accumulating optimizer skips one."""
        params, opt_state, *others = self.learner.state
        noise = np.random.default_rng(self.learner.seed()).normal(size=(16, 16)).astype(np.float32)
        params, opt_state, length = descend(self._optimizer, params, opt_state, scale * noise)
        self.learner.step(params, opt_state, *others, num_tokens=16)
        self._lengths = [*getattr(self, "_lengths", [])[-1:], float(length)]
        return sum(self._lengths)


@pytest.mark.asyncio
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", OPTIMIZERS)
async def test_steps_are_as_long_as_an_undisturbed_learner_s(tmp_path, caplog, name, way):
    assert is_about_one(await compare_steps(partial(Trainee, OPTIMIZERS[name]), way, tmp_path))
    assert "FRESH_STATE" not in caplog.text


class Marked:
    """A script in which every leaf but the parameters holds the learner's own number."""

    def __init__(self, number, **options):
        self.marks = marks = {
            "shared": jnp.float32(number),
            "key": jax.random.key(number),
            "raw": jax.random.PRNGKey(number),
        }
        buffers = {"norm": {"mean": jnp.full(3, float(number))}}
        self.learner = JaxLearner(create_params(), marks, buffers=buffers, private=marks, **options)
        self._number = number

    def step(self):
        params, opt_state, buffers, private = self.learner.state
        self.seen = float(buffers["norm"]["mean"][0])
        buffers = jax.tree.map(lambda x: jnp.full_like(x, self._number), buffers)
        params = jax.tree.map(lambda x: x * 0.999, params)
        self.learner.step(params, opt_state, buffers, private, num_tokens=16)

    def read_marks(self):
        trees = self.learner.opt_state, self.learner.private
        return [[int(to_torch(x[name]).flatten()[-1]) for name in self.marks] for x in trees]


@pytest.mark.asyncio
async def test_others_give_only_the_shareable_state_and_the_own_file_gives_all(tmp_path):
    async with serving(settings=step_lengths.SETTINGS) as fleet:
        async with joined(partial(Marked, 1), fleet, "a", checkpoints=tmp_path) as first:
            await step_lengths.train(first, 3)
            options = {"source": "peer", "recover": "peer"}
            async with joined(partial(Marked, 2), fleet, "b", first, **options) as second:
                assert second.read_marks() == [[1, 2, 2], [2, 2, 2]]
        for name, expected in (("b", [[1, 3, 3], [3, 3, 3]]), ("a", [[1, 1, 1], [1, 1, 1]])):
            options = {"source": "checkpoint", "checkpoints": tmp_path}
            async with joined(partial(Marked, 3), fleet, name, **options) as again:
                assert again.read_marks() == expected


@pytest.mark.asyncio
async def test_buffers_are_averaged_and_loaded():
    settings = run_settings(num_learners=2, num_fragments=4, overlap=1, sync_interval=8)
    async with serving(settings=settings) as fleet:
        first, second = (Marked(x, address=fleet.address, learner_id=str(x)) for x in (1, 3))
        async with first.learner, second.learner, asyncio.timeout(120):
            averaged = set()
            while len(averaged) < 2:
                for script in (first, second):
                    script.step()
                    averaged |= {script} if 1.5 < script.seen < 2.5 else set()
                await asyncio.sleep(0.02)
            load = partial(load_published, create_params(), fleet.address)
            _, buffers, _ = await asyncio.to_thread(load, buffers={"norm": {"mean": jnp.zeros(3)}})
            assert 1 <= buffers["norm"]["mean"][0] <= 3
            with pytest.raises(UsageError, match="has no buffer"):
                await asyncio.to_thread(load)


def test_a_new_tree_does_not_cost_the_optimizer_s_state(tmp_path, caplog):
    with create_local(create_params(), jnp.ones(1), checkpoints=tmp_path) as learner:
        learner.step(*learner.state, num_tokens=1)
    options = {"private": {"best": np.inf}, "checkpoints": tmp_path}
    with create_local(create_params(), jnp.zeros(1), **options) as learner:
        assert (learner.opt_state, learner.private) == (1, {"best": np.inf})
    assert mentions(caplog.text, "private.best", "not restored")


def test_the_script_s_injected_rate_wins_unless_training_has_changed_it(caplog):
    def create(rate):
        return TreeState(optax.inject_hyperparams(optax.adam)(rate).init(jnp.ones(2)))

    def restore_rate(saved):
        state = create(0.25)
        state.restore(saved)
        return state.tree.take().hyperparams["learning_rate"]

    donor = create(1.0)
    assert restore_rate(donor.capture()) == 0.25
    assert not caplog.text
    assert restore_rate(dict(donor.capture())) == 1, "an earlier release does not say what it gave"
    assert mentions(caplog.text, "learning_rate", "replaces")
    donor.tree.replace("hyperparams.learning_rate", jnp.float32(0.5))
    assert restore_rate(donor.capture()) == 0.5


def test_a_repair_zeroes_no_weights_and_leaves_keys_and_intended_infinity(caplog):
    params = Tree("params", create_params())
    first = {"average": params.take(), "key": jax.random.key(1), "best": jnp.float32(jnp.inf)}
    first |= {"scale": jnp.float32(2), "moment": optax.tree.zeros_like(params.take())}
    private, shared = PrivateState(first, params), TreeState(first, params)
    params.accept(jax.tree.map(lambda x: x + 1, params.take()))
    for state in (private, shared):
        spoiled = {x: first[x] for x in ("average", "scale", "moment")}
        state.tree.accept(first | jax.tree.map(lambda x: x * jnp.nan, spoiled))
        state.repair()
        found = state.tree.take()
        jax.tree.map(np.testing.assert_array_equal, found["average"], params.take())
        assert (found["key"], found["best"], found["scale"]) == (first["key"], jnp.inf, 2)
    assert not shared.tree.take()["moment"]["u"].any()
    assert mentions(caplog.text, "private", "average.u", "published weights")
    shared.restore(shared.capture())


def connect(params, opt_state=()):
    tree = Tree("params", params)
    state = TreeState(opt_state, tree)
    forms = describe_leaves(tree.leaves, None, None, None)
    return tree, state, TreeParameters(tree, forms, state)


def add_to_all(tree, parameters, amount):
    """Writes an update of the fleet, which moves every weight."""
    for fragment in lay_out(tree.take()).fragments:
        vector = torch.empty(fragment.num_elements)
        parameters.read_fragment(fragment, vector)
        parameters.write_keeping_steps(fragment, vector + amount(vector), vector)


@pytest.mark.parametrize(
    "optimizer",
    [
        optax.MultiSteps(contrib.madgrad(0.01), 1),
        contrib.cocob(),
        contrib.mechanize(ADAM),
        contrib.sam(ADAM, optax.sgd(0.01), sync_period=3),
    ],
    ids=["madgrad", "cocob", "mechanic", "sam"],
)
def test_an_optimizer_with_a_copy_of_the_weights_goes_on_from_an_update(optimizer, caplog):
    def train(amount):
        params = create_params()
        gradients = jax.tree.map(jnp.sin, params)
        tree, state, parameters = connect(params, optimizer.init(params))
        for step in range(9):
            updates, opt_state = update(gradients, state.tree.take(), tree.take())
            tree.accept(optax.apply_updates(tree.take(), updates))
            state.tree.accept(opt_state)
            if step == 3:
                add_to_all(tree, parameters, lambda _: amount)
        return tree.take()["u"]

    update = jax.jit(optimizer.update)
    np.testing.assert_allclose(train(1.0), train(0.0) + 1, atol=1e-3)
    assert not caplog.text


@pytest.mark.parametrize("create", [contrib.prodigy, contrib.dog, contrib.dowg])
def test_an_update_leaves_the_weights_from_which_a_step_size_is_measured(create, caplog):
    params = create_params()
    first = create().init(params)
    tree, state, parameters = connect(params, first)
    add_to_all(tree, parameters, lambda _: 1)
    jax.tree.map(np.testing.assert_array_equal, state.tree.take(), first)
    assert not caplog.text


def test_a_repair_does_not_send_the_weights_back_to_their_anchor():
    optimizer, params = contrib.madgrad(0.01), create_params()
    tree, state, _ = connect(params, optimizer.init(params))
    state.tree.accept(descend(optimizer, params, state.tree.take(), jnp.nan)[1])
    tree.accept(jax.tree.map(lambda x: x + 1, params))
    state.repair()
    assert descend(optimizer, tree.take(), state.tree.take(), 0.0)[2] < 0.5


@pytest.mark.parametrize("kind", ["host", "host of one", "layout"])
def test_writes_keep_the_kind_of_memory_and_the_layout(kind):
    spread = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "x"), jax.P("x"))
    place = {
        "host": spread.with_memory_kind("pinned_host"),
        "host of one": jnp.ones(1).sharding.with_memory_kind("pinned_host"),
        "layout": Format(Layout((1, 0)), spread),
    }[kind]
    params = jax.device_put(create_params(), place)
    zeros = optax.tree.zeros_like(create_params())
    tree, state, parameters = connect(params, contrib.MadgradState(0, zeros, zeros, params))
    add_to_all(tree, parameters, lambda _: 1)
    leaf = tree.take()["u"]
    for found in (leaf, state.tree.take().x0["u"], convert_like(leaf, to_torch(leaf))):
        assert found.format == params["u"].format
        np.testing.assert_allclose(found, np.asarray(params["u"]) + 1, atol=1e-6)


def test_a_copy_to_the_host_leaves_no_second_copy_in_the_array():
    leaf = jnp.arange(8.0, device=jax.NamedSharding(jax.make_mesh((4,), "x"), jax.P("x")))
    assert to_torch(leaf).tolist() == list(range(8))
    assert all(x._npy_value is None for x in (leaf, *(y.data for y in leaf.addressable_shards)))


def test_the_replicas_of_a_pmap_loop_stay_equal(caplog):
    connect(jax.tree.map(lambda x: x + jnp.arange(4.0)[:, None, None], replicate()))
    assert not caplog.text
    tree, _, parameters = connect(replicate())
    add_to_all(tree, parameters, torch.rand_like)
    leaf = tree.take()["u"]
    assert (np.asarray(leaf) == np.asarray(leaf)[0]).all()
    assert (leaf.sharding, np.array_equal(leaf, replicate()["u"])) == (replicate()["u"].sharding, 0)
    assert mentions(caplog.text, "replica", "4 times")


def replicate():
    return jax_utils.replicate(create_params())


def test_a_computation_counts_as_progress_and_a_wait_does_not():
    arrays = NewArrays()

    def look():
        time.sleep(0.06)  # Looks are rationed.
        return arrays.have_appeared()

    result = jnp.ones(2)
    assert [look(), look()] == [True, False]
    result = result + 1
    assert [look(), look()] == [True, False]


@pytest.mark.parametrize("num_steps", [1, 8])
def test_several_steps_in_one_call_give_a_warning(caplog, num_steps):
    params = create_params()
    with create_local(params, ADAM.init(params)) as learner:
        state = [*learner.state]
        for _ in range(3):
            for _ in range(num_steps):
                *state, _ = descend(ADAM, *state, 0.0)
            state = [*learner.step(*state, num_tokens=1)]
    assert mentions(caplog.text, "8 steps", "sync_interval") == (num_steps == 8)


@pytest.mark.parametrize("tree", ["params", "opt_state", "private"])
def test_batch_statistics_outside_buffers_are_refused(tree):
    stats = {"norm": {"mean": jnp.zeros(2), "var": jnp.ones(2)}}
    trees = {"params": create_params(), "opt_state": ()}
    with pytest.raises(UsageError, match=rf"{tree} holds the batch statistics.*norm.var"):
        create_local(**trees | {tree: stats})
    create_local(**trees, buffers=stats, private={"average": stats})
    create_local(stats, ADAM.init(stats), axes={"norm.var": "vector"})


def train_with_copy(advance, dtype):
    """Trains with a copy of the weights in ``opt_state``, and checks the final model."""
    copy = create_params()
    params = optax.tree.cast(copy, dtype)
    with (
        synchronizer(total_global_steps=24, quorum=1, sync_interval=12) as fleet,
        JaxLearner(params, {"copy": copy}, address=fleet.address, learner_id="a") as learner,
    ):
        params, state = learner.state
        for _ in learner.batches([0]):
            params, copy = jax.jit(advance)(params, state["copy"])
            params, state = learner.step(params, {"copy": copy}, num_tokens=1)
        jax.tree.map(
            np.testing.assert_array_equal, params, load_published(params, fleet.address)[0]
        )


def test_master_weights_outside_params_stop_the_first_step():
    def advance(_, masters):
        masters = optax.tree.scale(0.9, masters)
        return optax.tree.cast(masters, jnp.bfloat16), masters

    with pytest.raises(UsageError, match="opt_state holds master weights"):
        train_with_copy(advance, jnp.bfloat16)


def test_a_loop_with_averaged_weights_ends_with_the_runs_model_in_its_own_variable():
    def advance(params, average):
        params = jax.tree.map(lambda leaf: leaf * 0.9, params)
        return params, optax.incremental_update(params, average, 0.1)

    train_with_copy(advance, jnp.bfloat16)


def test_a_step_that_returns_to_an_unknown_copy_is_stopped():
    tree, state, _ = connect(create_params(), {"first": create_params()})
    check = CopyCheck(tree, [(state.tree, mirror) for mirror in state.copies.values()])
    parameters = TreeParameters(tree, describe_leaves(tree.leaves, None, None, None), check=check)

    def train():
        for step in range(24):
            tree.take()
            tree.accept(jax.tree.map(partial(jnp.add, 1e-3 * step), create_params()))
            check.on_step(is_restarted=False)
            if step % 4 == 0:
                add_to_all(tree, parameters, torch.randn_like)

    with pytest.raises(UsageError, match="computes 'u' from a copy"):
        train()


def test_the_final_model_reaches_the_state_of_nnx_that_the_script_holds():
    tree = Tree("params", nnx.state(nnx.Linear(2, 3, rngs=nnx.Rngs(0))))
    held = tree.take()
    tree.replace("bias", jnp.ones(3))
    tree.refill()
    assert held["bias"][...].tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    ("create", "words"),
    [
        (lambda: {"buffers": {"key": jax.random.key(0)}}, "into private"),
        (lambda: {"buffers": {"u": jnp.ones(2)}}, "a prefix"),
        (lambda: {"private": {"name": "text"}}, "arrays and numbers"),
        (lambda: {"merged_buffers": "*"}, "batch_stats"),
        (lambda: {"private": 0}, "params, opt_state, private"),
    ],
)
def test_a_wrong_tree_is_explained(create, words):
    with pytest.raises(UsageError, match=words):
        create_local(create_params(), (), **create()).step(create_params(), (), num_tokens=1)


def test_the_manual_s_loop_for_nnx_resumes(tmp_path):
    @jax.jit
    def train_step(params, opt_state, stats, rngs):
        def compute_loss(params):
            model = nnx.merge(graph, params, stats, rngs, copy=True)
            loss = jnp.square(model(jnp.arange(8.0).reshape(4, 2))).mean()
            return loss, nnx.state(model, nnx.BatchStat, nnx.RngState)

        gradients, others = jax.grad(compute_loss, has_aux=True)(params)
        updates, opt_state = ADAM.update(gradients, opt_state)
        return optax.apply_updates(params, updates), opt_state, *others

    for num_earlier in (0, 3):
        seeds = nnx.Rngs(0)
        layers = nnx.Linear(2, 3, rngs=seeds), nnx.BatchNorm(3, rngs=seeds)
        model = nnx.Sequential(*layers, nnx.Dropout(0.5, rngs=seeds))
        graph, params, stats, rngs = nnx.split(model, nnx.Param, nnx.BatchStat, ...)
        options = {"buffers": stats, "private": rngs, "checkpoints": tmp_path}
        with create_local(params, ADAM.init(params), **options) as learner:
            params, opt_state, stats, rngs = learner.state
            assert bool(stats["layers"][1]["mean"][...].any()) == bool(num_earlier)
            for _ in range(3):
                trees = train_step(params, opt_state, stats, rngs)
                params, opt_state, stats, rngs = learner.step(*trees, num_tokens=4)
            learner.adopt_published()
            nnx.update(model, learner.params, learner.buffers, learner.private)
        assert model.layers[2].rngs.count[...] == num_earlier + 3


def test_the_manual_s_loop_for_a_train_state_resumes(tmp_path):
    def fill(state, trees):
        params, (opt_state, step) = trees
        return state.replace(params=params, opt_state=opt_state, step=step)

    for num_earlier in (0, 3):
        params = linen.Dense(2).init(jax.random.key(0), jnp.ones(2))["params"]
        state = TrainState.create(apply_fn=None, params=params, tx=ADAM)
        options = {"checkpoints": tmp_path}
        with create_local(state.params, (state.opt_state, state.step), **options) as learner:
            state = fill(state, learner.state)
            for _ in range(3):
                state = jax.jit(lambda x: x.apply_gradients(grads=x.params))(state)
                trees = learner.step(state.params, (state.opt_state, state.step), num_tokens=4)
                state = fill(state, trees)
        assert state.step == state.opt_state[0].count == num_earlier + 3
