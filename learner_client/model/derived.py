"""Drops the values that a model has cached from its weights, when the weights are replaced."""

import contextlib
import logging
from collections.abc import Iterator

import torch
from torch import nn

from learner_client.private_names import private_name

_LOG = logging.getLogger(__name__)


@contextlib.contextmanager
def replacing_weights(model: object) -> Iterator[None]:
    """Lets the block overwrite a model's weights, so that the next forward pass uses only those.

    Autocast and ``parametrize.cached`` keep their results until their own block ends. A layer may
    also cache or merge weights in evaluation mode, and undo that in ``train()``, as PEFT's DoRA
    does. Such layers are in training mode during the block, and every mode is restored after it.

    Args:
        model: a module. For any other object, only PyTorch's own caches are emptied.
    """
    modules = model.modules() if isinstance(model, nn.Module) else ()
    modes = [(module, getattr(module, "training", True)) for module in modules]
    evaluating = [module for module, is_training in modes if not is_training]
    caching = [module for module in evaluating if type(module).train is not nn.Module.train]
    for module in caching:
        _set_mode(module, is_training=True)
    try:
        yield
    finally:
        # First, because a layer may compute with its weights when it returns to evaluation mode.
        torch.clear_autocast_cache()
        without = "parametrize.cached() may keep the earlier weights"
        if cache := private_name("torch.nn.utils.parametrize:_cache", without=without):
            cache.clear()
        for module, is_training in modes if caching else ():  # Parents precede their children.
            _set_mode(module, is_training=is_training)


def _set_mode(module: nn.Module, *, is_training: bool) -> None:
    if getattr(module, "training", is_training) == is_training:
        return
    try:
        module.train(is_training)
    except Exception:  # A module that is built for inference alone may refuse.
        _LOG.debug("%s keeps its mode", type(module).__name__, exc_info=True)
