r"""Pre-trains a Flax transformer over bytes, sharded over all devices of this process.

    pip install ".[jax]" flax optax
    diloco run --learners 2 --total-tokens 300000 \
        --evaluate-command "python examples/flax_transformer.py --evaluate" \
        -- python examples/flax_transformer.py

A CPU build of torch suffices. docs/integrations.md#jax has the basics. For a loop of your own:

- Read the trees again from `learner.state` after each call of `batches`.
- With linen, pass `buffers=variables["batch_stats"]`. Hand over a `TrainState` by its fields, as in
  `JaxLearner(state.params, (state.opt_state, state.step))`.
- `JaxEvaluator` and `load_published` need the same `axes`, `tied` and `buffers` as the learner.
- If `learner.status.state_source` is `peer` or `fresh`, the learner has the script's own `private`.
  Seed the keys with `learner.seed()` then, and begin an average at `learner.params`.
- Updates reach `params`, and the copies in optax's MADGRAD, COCOB, Mechanic and SAM. Pass master
  weights as `params`. Schedule-free optimizers are refused.
- Each call of `learner.step` is one inner step. If it covers several, as under `lax.scan`, lower
  `sync_interval`.
- A tree from `jax_utils.replicate` is stored and sent once for each device, so prefer a replicated
  sharding. An update replaces whole arrays, so a device briefly holds those leaves twice.
- PyTorch learners can share the run through `rename`, but no optimizer state passes between the two
  libraries. The checks of a model's weights, and of equal batches, need PyTorch.
"""

import argparse
import math
from pydoc_data.topics import topics

import jax
import numpy as np
import optax
from flax import linen as nn
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from torch.utils.data import DataLoader

from learner_client.integrations.jax import JaxEvaluator, JaxLearner

WIDTH = 64
NUM_HEADS = 4
NUM_LAYERS = 2
LENGTH = 32
BATCH = 16
PEAK_RATE = 4e-3
WARMUP = 0.05  # A share of the run.

TEXT = np.frombuffer(" ".join(" ".join(topics.values()).split()).encode(), np.uint8)
SEQUENCES = np.lib.stride_tricks.sliding_window_view(TEXT.astype(np.int32), LENGTH + 1)[::LENGTH]
TRAINING = SEQUENCES[:-256]
HELD_OUT = SEQUENCES[-256:]
LOADER = DataLoader(TRAINING, BATCH, shuffle=True, drop_last=True, collate_fn=np.stack)

# The layers are stacked, and attention splits one side of each matrix into heads.
AXES = {
    "blocks.attention.out.kernel": "stack in in out",
    "blocks.attention.*.kernel": "stack in out out",
    "blocks.*.kernel": "stack in out",
}
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1.0, b2=0.95))
"""Its rate is 1, because `train_step` applies a rate that follows the fleet's progress."""


class Block(nn.Module):
    """Causal attention and an MLP, each after a norm."""

    @nn.compact
    def __call__(self, x: jax.Array) -> tuple[jax.Array, None]:
        """Maps activations of shape (batch, length, width) to the same shape, for ``nn.scan``."""
        attention = nn.MultiHeadAttention(NUM_HEADS, use_bias=False, name="attention")
        x += attention(nn.RMSNorm(name="attention_norm")(x), mask=nn.make_causal_mask(x[..., 0]))
        hidden = nn.Dense(4 * WIDTH, use_bias=False, name="up")(nn.RMSNorm(name="mlp_norm")(x))
        return x + nn.Dense(WIDTH, use_bias=False, name="down")(nn.relu(hidden)), None


class Transformer(nn.Module):
    """Predicts each byte from those before it."""

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits for tokens of shape (batch, length)."""
        x = nn.Embed(256, WIDTH, name="embed")(tokens)
        x += nn.Embed(LENGTH, WIDTH, name="positions").embedding
        stack = nn.scan(Block, {"params": 0}, split_rngs={"params": True}, length=NUM_LAYERS)
        x, _ = stack(name="blocks")(x)
        return nn.Dense(256, name="head")(nn.RMSNorm(name="norm")(x))


def create_params() -> optax.Params:
    """Returns new parameters."""
    return jax.jit(Transformer().init)(jax.random.key(0), TRAINING[:1, :-1])["params"]


def choose_sharding(leaf: jax.Array) -> NamedSharding:
    """Divides an array's last axis among the devices."""
    spec = [*[None] * (leaf.ndim - 1), "devices"] if leaf.ndim else []
    return NamedSharding(Mesh(jax.devices(), "devices"), PartitionSpec(*spec))


@jax.jit
def compute_loss(params: optax.Params, sequences: jax.Array) -> jax.Array:
    """Returns the mean loss of sequences of shape (batch, length + 1)."""
    logits = Transformer().apply({"params": params}, sequences[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, sequences[:, 1:]).mean()


def train_step(
    params: optax.Params, opt_state: optax.OptState, sequences: jax.Array, rate: float
) -> tuple[optax.Params, optax.OptState, jax.Array]:
    """Returns the parameters and the optimizer's state after one step, and its loss."""
    loss, gradients = jax.value_and_grad(compute_loss)(params, sequences)
    updates, opt_state = OPTIMIZER.update(gradients, opt_state, params)
    updates = jax.tree.map(lambda update: rate * update, updates)
    return optax.apply_updates(params, updates), opt_state, loss


def schedule(progress: float) -> float:
    """Returns the learning rate for the run's progress from 0 to 1."""
    cosine = (1 + math.cos(math.pi * progress)) / 2
    return PEAK_RATE * (0.1 + 0.9 * min(progress / WARMUP, cosine))


def train() -> None:
    """Trains as one learner until the run is complete, and prints the held-out loss."""
    params = create_params()
    opt_state = OPTIMIZER.init(params)
    shardings = jax.tree.map(choose_sharding, (params, opt_state))
    params, opt_state = jax.device_put((params, opt_state), shardings)
    step = jax.jit(train_step, donate_argnums=(0, 1), out_shardings=(*shardings, None))
    # Compiling before the join keeps the fleet from taking this learner for a slow one.
    step = step.lower(params, opt_state, TRAINING[:BATCH], PEAK_RATE).compile()

    with JaxLearner(params, opt_state, axes=AXES) as learner:
        params, opt_state = learner.state
        for batch in learner.batches(LOADER):
            rate = schedule(learner.progress)
            learner.record_learning_rate(rate)
            params, opt_state, loss = step(params, opt_state, batch, rate)
            params, opt_state = learner.step(
                params, opt_state, num_tokens=BATCH * LENGTH, loss=loss
            )
        if learner.finished:
            print(f"held-out loss {compute_loss(learner.params, HELD_OUT):.6f}")


def evaluate() -> None:
    """Records the held-out loss of the shared model while the fleet trains it."""
    with JaxEvaluator(create_params(), axes=AXES) as evaluator:
        for copy in evaluator:
            loss = compute_loss(evaluator.params, HELD_OUT)
            copy.record(loss=loss)
            print(f"global step {copy.global_step}: held-out loss {loss:.6f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--evaluate", action="store_true", help="evaluate instead of training")
    (evaluate if parser.parse_args().evaluate else train)()
