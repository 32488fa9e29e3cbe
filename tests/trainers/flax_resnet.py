"""Trains a small ResNet with BatchNorm on scikit-learn's digits, and prints its own accuracy."""

# ruff: noqa: T201
import jax
import numpy as np
import optax
from flax import linen
from sklearn.datasets import load_digits

from learner_client.integrations.jax import JaxLearner
from learner_client.integrations.loading import FleetBatchSampler

BATCH = 32
NUM_HELD_OUT = 400
AXES = {"Conv_*.kernel": "in in in out"}
OPTIMIZER = optax.adam(1.0)

_digits = load_digits()
_order = np.random.default_rng(0).permutation(len(_digits.target))
# A small variance lies close to zero, where an outer optimizer's overshoot would make it negative.
IMAGES = (_digits.images[_order, ..., None] / 160).astype(np.float32)
LABELS = _digits.target[_order].astype(np.int32)


class ResNet(linen.Module):
    @linen.compact
    def __call__(self, x, is_training):
        def convolve(x):
            x = linen.Conv(16, (3, 3), use_bias=False)(x)
            return linen.BatchNorm(use_running_average=not is_training, momentum=0.9)(x)

        x = linen.relu(convolve(x))
        for _ in range(2):
            x = linen.relu(x + convolve(linen.relu(convolve(x))))
        return linen.Dense(10)(x.mean((1, 2)))


def create_variables():
    return jax.jit(ResNet().init, static_argnums=2)(jax.random.key(0), IMAGES[:1], False)


@jax.jit
def measure_accuracy(params, stats):
    """Returns the held-out accuracy in percent."""
    logits = ResNet().apply({"params": params, "batch_stats": stats}, IMAGES[-NUM_HELD_OUT:], False)
    return 100 * (logits.argmax(-1) == LABELS[-NUM_HELD_OUT:]).mean()


@jax.jit
def train_step(params, opt_state, stats, batch, rate):
    images, labels = batch

    def compute_loss(params):
        variables = {"params": params, "batch_stats": stats}
        logits, changed = ResNet().apply(variables, images, True, mutable="batch_stats")
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), changed

    gradients, changed = jax.grad(compute_loss, has_aux=True)(params)
    updates, opt_state = OPTIMIZER.update(gradients, opt_state)
    params = optax.apply_updates(params, optax.tree.scale(rate, updates))
    return params, opt_state, changed["batch_stats"]


def train():
    variables = create_variables()
    params, stats = variables["params"], variables["batch_stats"]
    opt_state = OPTIMIZER.init(params)
    train_step(params, opt_state, stats, (IMAGES[:BATCH], LABELS[:BATCH]), 0.0)
    with JaxLearner(params, opt_state, buffers=stats, axes=AXES, automatic="declared") as learner:
        state = [*learner.state]
        sampler = FleetBatchSampler(learner, len(IMAGES) - NUM_HELD_OUT, BATCH)
        for indices in learner.batches(sampler):
            rate = 5e-3 * (1 - learner.progress)
            own = train_step(*state, (IMAGES[indices], LABELS[indices]), rate)
            state = [*learner.step(*own, num_tokens=BATCH)]
    print(f"own accuracy {measure_accuracy(own[0], own[2]):.2f}")


if __name__ == "__main__":
    train()
