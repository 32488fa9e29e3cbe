"""A JAX learner in one process: its view of a pytree, its steps, its state and its errors."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import torch
from flax import linen, nnx
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from decoupled_diloco.layout import Strategy, build_layout
from decoupled_diloco.outer.matrices import lookup_tables, matrices_in
from learner_client import ModuleParameters, UsageError, load_training_state
from learner_client.integrations.jax import JaxEvaluator, JaxLearner, shards
from learner_client.integrations.jax.axes import describe_leaves
from learner_client.integrations.jax.parameters import TreeParameters
from learner_client.integrations.jax.state import TreeState
from learner_client.integrations.jax.trees import Tree
from learner_client.model.parameters import write_keeping_steps
from learner_client.model.recipes import evaluate
from learner_client.sync.carrier import ProcessCarrier
from tests.support.learner.published_kit import synchronizer
from tests.support.learner.served_synchronizer import served
from tests.support.run_settings import run_settings
from tests.trainers.jax_layouts import lay_out

pytestmark = pytest.mark.release

SHAPES = {"table": (10, 2, 6), "query": (6, 4, 6), "stacked": (4, 2, 6), "conv": (4, 6, 6), "t": ()}
AXES = {"table": "lookup out out", "query": "in out out", "stacked": "in stack out", "*": "vector"}
AS_IN_TORCH = {
    "table": lambda x: x.reshape(10, 12),
    "query": lambda x: x.reshape(6, 24).T,
    "stacked": lambda x: x.permute(1, 2, 0),
    "conv": lambda x: x.flatten(),
    "t": lambda x: x,
}
SPECS = {"table": P(None, "x"), "query": P("x", "y"), "stacked": P(("x", "y")), "conv": P("y")}
OPTIMIZER = optax.adam(0.01)


def create_mesh(kind):
    return jax.make_mesh((2, 2), ("x", "y"), (AxisType[kind],) * 2)


def create_params(place="default", dtype="float32"):
    random = np.random.default_rng(0)
    values = {k: random.normal(size=x).astype(jnp.dtype(dtype)) for k, x in SHAPES.items()}
    if place in ("default", "last"):
        return jax.device_put(values, jax.devices()[-1] if place == "last" else None)
    mesh = create_mesh(place)
    return jax.device_put(values, {k: NamedSharding(mesh, SPECS.get(k, P())) for k in values})


def create_step():
    def step(params, opt_state):
        loss, gradients = jax.value_and_grad(optax.tree.norm)(params)
        updates, opt_state = OPTIMIZER.update(gradients, opt_state)
        return optax.apply_updates(params, updates), opt_state, loss

    return jax.jit(step, donate_argnums=(0, 1))


def create_learner(params=None, **options):
    params = create_params() if params is None else params
    if "address" not in options:
        options |= {"mode": "local", "settings": run_settings(num_fragments=4, sync_interval=4)}
    return JaxLearner(params, OPTIMIZER.init(params), learner_id="a", **{"axes": AXES, **options})


def train(learner, step, num_steps=1):
    for _ in range(num_steps):
        *state, loss = step(*learner.state)
        learner.step(*state, num_tokens=8, loss=loss)


def as_tensor(leaf):
    return torch.tensor(np.array(leaf, np.float32)).to(getattr(torch, leaf.dtype.name))


def describe_places(tree):
    return jax.tree.map(lambda x: (x.dtype, x.sharding, x.committed), tree)


@pytest.fixture
def compilations():
    found = []

    def listen(event, _seconds, **details):
        if event.endswith("backend_compile_duration"):
            found.append(details)

    jax.monitoring.register_event_duration_secs_listener(listen)
    yield found
    jax.monitoring.unregister_event_duration_listener(listen)


@pytest.mark.parametrize(
    ("place", "dtype", "num_fragments"),
    [("default", "float32", 19), ("last", "float16", 2), ("Auto", "bfloat16", 5)],
)
def test_fragments_have_the_bits_of_a_pytorch_twin(place, dtype, num_fragments):
    params = create_params(place, dtype)
    tree = Tree("params", params)
    forms = describe_leaves(tree.leaves, AXES, None, None)
    ours = TreeParameters(tree, forms)
    twin = torch.nn.ParameterDict(
        {k: AS_IN_TORCH[k](as_tensor(x)).contiguous() for k, x in params.items()}
    )
    theirs = ModuleParameters(twin, embedding_names=["table"])
    assert set(ours.tensors) == set(theirs.tensors)
    layout = build_layout(
        ours.tensors, strategy=Strategy.SUB_TENSOR, num_fragments=num_fragments, overlap=1
    )
    for fragment in layout.fragments:
        found, expected, first, second, pushed = torch.randn(5, fragment.num_elements)
        ours.read_fragment(fragment, found)
        theirs.read_fragment(fragment, expected)
        assert torch.equal(found, expected)
        assert torch.equal(*(x.local_view_of(fragment, first) for x in (ours, theirs)))
        ours.write_fragment(fragment, first)
        theirs.write_fragment(fragment, first)
        with mock.patch.object(ours, "read_fragment", side_effect=AssertionError("it would wait")):
            ProcessCarrier(ours).write(fragment, second, SimpleNamespace(vector=pushed))
        write_keeping_steps(theirs, fragment, second, pushed)
    for form in forms:
        exported = evaluate(form.recipe, lambda name: twin[name].detach())
        for shard in tree.leaves[form.name].addressable_shards:
            assert torch.equal(as_tensor(shard.data), exported[shard.index]), form.name
    assert describe_places(tree.take()) == describe_places(params)


def test_a_capture_outlives_the_donation_of_its_arrays():
    params = {"a": jnp.arange(4.0), "b": jnp.ones(2)}
    tree = Tree("params", params)
    parameters = TreeParameters(tree, describe_leaves(tree.leaves, None, None, None))
    capture = SimpleNamespace(vector=torch.zeros(4))
    parameters.capture(lay_out(params).fragments[0], capture)
    create_step()(params, OPTIMIZER.init(params))
    assert params["a"].is_deleted()
    capture.wait()
    assert capture.vector.tolist() == [0, 1, 2, 3]


def test_only_known_matrices_are_flattened(caplog):
    params = {
        "query": {"kernel": jnp.ones((32, 16, 18)), "bias": jnp.ones((16, 18))},
        "dense": {"kernel": jnp.ones((5, 7))},
        "stacked": {"gain": jnp.ones((3, 32)), "kernel": jnp.ones((17, 2, 19))},
    }

    def list_matrices(axes):
        fragments = lay_out(params, axes).fragments
        return sorted(x[1:] for fragment in fragments for x in matrices_in(fragment.pieces))

    assert list_matrices(None) == [(7, 5)]
    axes = {"query.kernel": "in out out", "stacked.kernel": "in stack out", "*.gain": "vector"}
    assert list_matrices(axes) == [(7, 5), (19, 17), (19, 17), (288, 32)]
    create_learner(params, axes=axes)
    assert not caplog.text
    create_learner(params, axes=None)
    assert "query.kernel" in caplog.text
    assert "bias" not in caplog.text


def test_an_embedding_is_a_lookup_table_unless_it_is_tied():
    params = {"embed": {"embedding": jnp.ones((9, 4))}, "bias": jnp.ones(4)}
    assert lookup_tables(lay_out(params)) == {"embed.embedding"}
    assert not lookup_tables(lay_out(params, tied={"embed.embedding": "head.weight"}))


def test_the_boxes_of_flax_add_nothing_to_a_name():
    boxed = {k: linen.Partitioned(jnp.ones((2, 3)), (None, None)) for k in ("bias", "kernel")}
    for params in (boxed, nnx.state(nnx.Linear(2, 3, rngs=nnx.Rngs(0)), nnx.Param)):
        assert {x.name: x.shape for x in lay_out(params).tensors}["kernel"] == (3, 2)
        with create_learner(params, axes=None) as learner:
            train(learner, create_step(), 4)
            assert jax.tree.structure(learner.params) == jax.tree.structure(params)


@pytest.mark.parametrize("place", ["default", "Auto", "Explicit"])
def test_steps_compile_nothing_again(place, compilations):
    step = create_step()
    params = create_params(place, "bfloat16")
    mesh = jax.set_mesh(create_mesh(place)) if place == "Explicit" else contextlib.nullcontext()
    with mesh, create_learner(params) as learner:
        train(learner, step, 2)  # The first moves optax's count onto the mesh.
        assert compilations
        compilations.clear()
        train(learner, step, 18)
        assert learner.global_step > 12
        assert not compilations


def test_a_mesh_of_one_device_compiles_each_write_once(compilations):
    sharding = NamedSharding(jax.sharding.Mesh(jax.devices()[:1], "one"), P("one"))
    values = np.ones(7, np.float32)
    leaf = shards.write_box(jax.device_put(values, sharding), ((0, 7),), (0,), values)
    compilations.clear()
    assert shards.write_box(leaf, ((0, 7),), (0,), values).sharding == sharding
    assert not compilations


def test_a_step_copies_only_the_due_fragments(monkeypatch):
    """The leaves are replicated on four devices, of which one is read."""
    everywhere = NamedSharding(create_mesh("Auto"), P())
    params = {f"w{i}": jnp.ones(100, device=everywhere) for i in range(12)}
    copies = []
    original = shards._slice
    with (
        served(num_fragments=12, sync_interval=12) as hub,
        create_learner(params, axes=None, address=hub.address) as learner,
    ):
        monkeypatch.setattr(shards, "_slice", lambda *x: copies.append(x[2]) or original(*x))
        before, opt_state = learner.state
        hub.do(lambda: hub.service.publish(0, 1, torch.ones(100)))
        while not learner.global_step:
            copies.clear()
            after, opt_state = learner.step(before, opt_state, num_tokens=8)
        assert sorted(copies) == [(1,), (100,), (100,)], "overlap + 1 fragments, and one element"
        assert [name for name in before if after[name] is not before[name]] == ["w0"]


def test_arrays_are_reported_one_step_later():
    with served() as hub, create_learner(address=hub.address) as learner:
        for i in (1, 2, 3):
            learner.record_loss(jnp.float32(i))
            learner.step(*learner.state, num_tokens=jnp.int32(10 * i))
            hub.wait(lambda: len(hub.service.steps) == i)  # noqa: B023
        assert [x.loss for x in hub.service.steps[1:]] == [1, 2]


def test_a_checkpoint_continues_exactly_under_another_sharding(tmp_path):
    with create_learner(create_params("Auto", "bfloat16"), checkpoints=tmp_path) as first:
        train(first, create_step(), 6)
    params = create_params("default", "bfloat16")
    with create_learner(params, checkpoints=tmp_path) as second:
        assert second.local_step == 6
        jax.tree.map(np.testing.assert_array_equal, [*second.state], [*first.state])
        assert describe_places([*second.state]) == describe_places([params, OPTIMIZER.init(params)])


def test_a_snapshot_holds_the_trees_before_the_updates_beyond_its_cut(tmp_path):
    params = {name: jnp.ones(4) for name in "abc"}
    with (
        served() as hub,
        create_learner(params, axes=None, address=hub.address, snapshots=tmp_path) as learner,
    ):
        hub.service.snapshot = 1
        hub.do(lambda: hub.service.publish(0, 1, torch.ones(4)))
        hub.do(lambda: hub.service.publish(1, 2, torch.ones(4)))
        hub.wait(lambda: learner.status.num_updates == 3 + 2)
        train(learner, create_step(), 2)
        hub.wait(lambda: list(tmp_path.rglob("*.safetensors")))
    [saved] = map(load_training_state, tmp_path.rglob("*.safetensors"))
    assert [saved.model[f"params.{name}"].mean().round() for name in "abc"] == [2, 1, 1]
    assert saved.inner["opt_state.0.count"] == 1


def test_donated_arrays_leave_the_last_checkpoint_alone(tmp_path, caplog):
    step = create_step()
    with create_learner(checkpoints=tmp_path) as learner:
        train(learner, step, 2)
    with create_learner(checkpoints=tmp_path) as learner:
        train(learner, step)
        step(*learner.state)
        with pytest.raises(UsageError, match="donated"):
            learner.adopt_published()
    assert "no last checkpoint" in caplog.text
    with create_learner(checkpoints=tmp_path) as learner:
        assert learner.local_step >= 2


@pytest.mark.parametrize(
    "optimizer",
    [
        optax.MultiSteps(optax.adamw(0.1, mu_dtype="bfloat16"), 2),
        optax.inject_hyperparams(optax.adam)(0.1),
        optax.adafactor(0.1, min_dim_size_to_factor=2),
        optax.noisy_sgd(0.1, key=0),
        optax.contrib.muon(0.1),
    ],
    ids=["accumulating", "injected", "factored", "with a key", "masked"],
)
def test_a_restored_optimizer_takes_the_same_step(optimizer):
    params = {"kernel": jnp.arange(6.0).reshape(2, 3), "bias": jnp.ones(3)}
    update = jax.jit(lambda state: optimizer.update(params, state, params))
    _, trained = update(optimizer.init(params))
    fresh = TreeState((optimizer.init(params), 0, jnp.zeros(0)))
    fresh.restore(TreeState((trained, 7, jnp.zeros(0))).capture())
    fresh.repair()
    restored, number, _ = fresh.tree.take()
    assert number == 7
    jax.tree.map(np.testing.assert_array_equal, update(restored)[0], update(trained)[0])


def test_a_state_that_does_not_fit_changes_nothing():
    state = TreeState({"a": jnp.zeros(2), "b": jnp.zeros(2)})
    for last in ({}, {"b": jnp.ones(3)}, {"b": jnp.full(2, jnp.nan)}):
        with pytest.raises(UsageError, match=r"opt_state\.b"):
            state.restore(TreeState({"a": jnp.ones(2), **last}).capture())
        assert not state.tree.take()["a"].any()


def test_a_repair_resets_the_moments_but_not_the_schedule():
    optimizer = optax.adam(optax.constant_schedule(0.1))
    _, broken = optimizer.update(jnp.full(2, jnp.nan), optimizer.init(jnp.ones(2)))
    state = TreeState(broken)
    state.repair()
    moments, schedule = state.tree.take()
    assert not any(leaf.any() for leaf in moments)
    assert schedule.count == 1


def test_a_loop_that_ignores_the_updates_is_stopped():
    params = create_params()
    state = params, OPTIMIZER.init(params)
    with served() as hub, create_learner(params, address=hub.address) as learner:
        with pytest.raises(UsageError, match="outdated params"):
            learner.step(*state, num_tokens=8)
        state = [*learner.state]
        _, published = hub.service.published[0]
        hub.do(lambda: hub.service.publish(0, 1, torch.ones_like(published)))
        hub.wait(lambda: learner.status.num_updates == 3 + 1)
        with pytest.raises(UsageError, match="outdated params"):
            _ = [learner.step(*state, num_tokens=8) for _ in range(2)]


def test_a_wrong_step_is_explained():
    with create_learner() as learner:
        params, opt_state = learner.state
        with pytest.raises(UsageError, match="in this order"):
            learner.step(opt_state, params, num_tokens=8)
        with pytest.raises(UsageError, match="outside jit"):
            jax.jit(lambda x: learner.step(x, opt_state, num_tokens=8))(params)
        with pytest.raises(UsageError, match="to bfloat16"):
            learner.step(create_params(dtype="bfloat16"), opt_state, num_tokens=8)
        with pytest.raises(UsageError, match="one number"):
            learner.step(params, opt_state, num_tokens=8, loss=jnp.ones(2))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"axes": {"qeury": "in out out"}}, "matches no leaf"),
        ({"axes": {"query": "in out"}}, "one word for each axis"),
        ({"axes": {"query": "in heads out"}}, "one word for each axis"),
        ({"axes": {"query": (0, 1)}}, "give a dict"),
        ({"tied": ["table"]}, "give a dict"),
        ({"rename": lambda _: "w"}, "each name once"),
        ({"params": {"w": np.ones(2)}}, "device_put"),
        ({"params": {"w": jnp.arange(2)}}, "int32"),
        ({"params": jnp.ones(2)}, "no named arrays"),
        ({"opt_state": OPTIMIZER}, "optimizer.init"),
        ({"opt_state": optax.contrib.schedule_free_sgd().init(jnp.ones(2))}, "schedule-free"),
        ({"embedding_names": ["table"]}, "lookup out"),
    ],
)
def test_a_wrong_argument_is_explained(arguments, words):
    with pytest.raises(UsageError, match=words):
        JaxLearner(**{"params": create_params(), "opt_state": (), **arguments}, mode="local")


@pytest.mark.parametrize("create", [create_learner, JaxEvaluator])
def test_several_hosts_are_refused(create, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    with pytest.raises(UsageError, match="each host a learner of its own"):
        create(create_params())


def test_a_loop_of_epochs_ends_with_the_runs_model_and_a_restart_leaves_it():
    step = create_step()

    def run():
        with create_learner(address=fleet.address) as learner:
            params, opt_state = learner.state
            for _ in range(3):
                for _ in learner.batches(list(range(6))):
                    params, opt_state, _ = step(params, opt_state)
                    params, opt_state = learner.step(params, opt_state, num_tokens=1)
            jax.tree.map(np.testing.assert_array_equal, params, learner.params)
            assert learner.local_step == 18
        return params

    with synchronizer(num_learners=1, epochs=1) as fleet:
        jax.tree.map(np.testing.assert_array_equal, run(), run())
