"""Trains and evaluates JAX models, such as those of Flax. It needs the extra ``jax``."""

from learner_client.integrations.jax.learner import JaxLearner
from learner_client.integrations.jax.published import JaxEvaluator, load_published

__all__ = ["JaxEvaluator", "JaxLearner", "load_published"]
