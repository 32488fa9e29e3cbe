"""Changes a trainer's library, so that an unchanged script trains as a learner.

The ``attach_`` functions run while the library is still being imported. The modules of the
callbacks import the library in turn, so they are imported only when training starts.

All learners run the same script, and would overwrite each other's files. To *separate* a folder is
to replace it by a subfolder with the learner's id.

A function under `patch_method` replaces the named method, and gets the original as its first
argument.
"""

# ruff: noqa: ANN401, PLC0415 - wrappers take whatever the library does, and import late

from __future__ import annotations

import contextlib
import fcntl
import functools
import importlib
import inspect
import logging
import os
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from decoupled_diloco.errors import conflict
from learner_client.integrations.unchanged import (
    own_folder,
    patch_method,
    splits_data,
    wrap_method,
    writable_folder,
)
from learner_client.private_names import has_names

if TYPE_CHECKING:
    from learner_client.services.ending import Ending

_LOG: Final = logging.getLogger(__name__)

_FABRIC_ADVICE: Final = (
    "the integration `lightning` joins only a Trainer, so this Fabric loop trains alone unless it "
    "has a Learner. If it is meant to train with the fleet, put it inside `with Learner(model, "
    "optimizer, ...)`, and drop the option. See docs/integrations.md#fabric-and-litgpt"
)

_trained_model: Final[list[weakref.ref[object]]] = []
"""The model that this process has trained in the run, once there is one."""

_endings: Final[weakref.WeakKeyDictionary[object, Ending]] = weakref.WeakKeyDictionary()
"""For each Hugging Face Trainer that has left the run, the object that marks unfinished models."""

_locked_folders: Final[set[str]] = set()
"""The folders whose lock this process holds."""


def attach_training_arguments(module: ModuleType) -> None:
    """Separates ``output_dir``, before the script can search it for a checkpoint."""

    @patch_method(module.TrainingArguments, "__post_init__")
    def _(post_init: Callable[..., None], args: Any) -> None:
        post_init(args)
        if args.push_to_hub and args.hub_model_id is None:  # The folder names the repository.
            args.hub_model_id = os.path.basename(os.path.abspath(args.output_dir))
        args.output_dir = own_folder(args.output_dir)


def attach_hugging_face(module: ModuleType) -> None:
    """Gives a Hugging Face ``Trainer``, or a subclass such as TRL's, a callback while it trains."""

    @patch_method(module.Trainer, "train")
    def _(train: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        from learner_client.integrations.huggingface import DilocoCallback

        if any(isinstance(x, DilocoCallback) for x in trainer.callback_handler.callbacks):
            return train(trainer, *args, **kwargs)
        _check_one_model(trainer.model)
        _endings.pop(trainer, None)
        with DilocoCallback(split_data=splits_data()) as diloco, diloco.added_to(trainer):
            diloco.is_script_unchanged = True
            result = train(trainer, *args, **kwargs)
        _endings[trainer] = diloco.learner.trainer_record.ending
        return result

    without = "learners that save a model to the same folder do not take turns"
    if not has_names(module, ["Trainer._save"], "transformers", without=without):
        return

    @patch_method(module.Trainer, "_save")
    def _(save: Callable[..., None], trainer: Any, *args: Any, **kwargs: Any) -> None:
        _save_in_turn(functools.partial(save, trainer), trainer, *args, **kwargs)

    @patch_method(module.Trainer, "save_model")
    def _(save_model: Callable[..., None], trainer: Any, *args: Any, **kwargs: Any) -> None:
        # A subclass, such as that of sentence-transformers, may replace `_save` altogether.
        with wrap_method(trainer, "_save", _save_in_turn, trainer):
            save_model(trainer, *args, **kwargs)


def _save_in_turn(
    save: Callable[..., None],
    trainer: Any,
    output_dir: str | None = None,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Saves under a lock, because all learners write to a folder that the script names itself."""
    is_writer = trainer.args.should_save
    output_dir = output_dir and writable_folder(os.fspath(output_dir))
    with _lock_folder(output_dir) if output_dir and is_writer else contextlib.nullcontext():
        save(output_dir, *args, **kwargs)
        if trainer in _endings:
            # Adds NOT_FINAL.txt to the folder, unless these are the run's final weights.
            _endings[trainer].claim(output_dir or trainer.args.output_dir)


def attach_lightning(package: ModuleType) -> None:
    """Gives a Lightning ``Trainer`` a callback while it fits, and separates its folders."""
    _separate_folder(package.Trainer, "default_root_dir", default=os.getcwd)
    _separate_folder(package.callbacks.ModelCheckpoint, "dirpath")
    _separate_folder(package.callbacks.OnExceptionCheckpoint, "dirpath")
    _separate_folder(package.loggers.CSVLogger, "save_dir")
    _separate_folder(package.loggers.TensorBoardLogger, "save_dir")
    tuners = package.callbacks.LearningRateFinder, package.callbacks.BatchSizeFinder

    @patch_method(package.Trainer, "fit")
    def _(fit: Callable[..., None], trainer: Any, model: Any, *args: Any, **kwargs: Any) -> None:
        # "lightning" or "pytorch_lightning". Each has a module of that name beside this one.
        name = package.__name__.partition(".")[0]
        callback = importlib.import_module(f"{__package__}.{name}").DilocoCallback
        # `Tuner` calls `fit` for a search, and then restores the weights.
        is_search = any(isinstance(x, tuners) and _only_searches(x) for x in trainer.callbacks)
        if is_search or any(isinstance(x, callback) for x in trainer.callbacks):
            return fit(trainer, model, *args, **kwargs)
        _check_one_model(model)
        diloco = callback(split_data=splits_data())
        diloco.is_script_unchanged = True
        trainer.callbacks.insert(0, diloco)
        try:
            return fit(trainer, model, *args, **kwargs)
        finally:
            trainer.callbacks = [x for x in trainer.callbacks if x is not diloco]


def attach_fabric(package: ModuleType) -> None:
    """Tells a Fabric loop how to join, when the script sets up its first optimizer.

    The loop may only prepare a later Trainer, so its steps are not refused. The launcher fails a
    script that ends without having joined.
    """
    warn_once = functools.cache(lambda: _LOG.warning(_FABRIC_ADVICE))

    def advise(setup: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        from torch.optim import Optimizer

        if any(isinstance(x, Optimizer) for x in args):
            warn_once()
        return setup(*args, **kwargs)

    patch_method(package.Fabric, "setup")(advise)
    patch_method(package.Fabric, "setup_optimizers")(advise)


def attach_torchtitan(module: ModuleType) -> None:
    """Makes every config that torchtitan reads from the command line build a learner."""

    @patch_method(module.ConfigManager, "parse_args")
    def _(parse_args: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        from learner_client.integrations.torchtitan import as_learner

        return as_learner(parse_args(*args, **kwargs))


def _only_searches(finder: Any) -> bool:
    """Whether a ``Tuner`` has added this callback, so that ``fit`` ends after the search."""
    without = "the search of a Tuner joins the run as if it were training"
    return has_names(finder, ["_early_exit"], "lightning", without=without) and finder._early_exit


def _separate_folder(
    owner: type, argument: str, default: Callable[[], str | None] = lambda: None
) -> None:
    """Replaces a constructor's folder by this learner's subfolder."""

    @patch_method(owner, "__init__")
    def _(init: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        bound = inspect.signature(init).bind(*args, **kwargs)
        if folder := bound.arguments.get(argument) or default():
            bound.arguments[argument] = own_folder(folder)
        init(*bound.args, **bound.kwargs)


def _check_one_model(model: object) -> None:
    """Refuses a second model, which the run would overwrite with the weights of the first."""
    if not _trained_model:
        _trained_model.append(weakref.ref(model))
    elif _trained_model[0]() is not model:
        raise conflict(
            "the script trains a second model, and a run holds only one; train each in a run of "
            "its own, or drop the option `integration` and give one trainer a DilocoCallback"
        )


@contextlib.contextmanager
def _lock_folder(folder: str) -> Iterator[None]:
    """Lets the learners of one machine write to a folder in turn. Blocks may nest."""
    if (folder := os.path.realpath(folder)) in _locked_folders:
        yield
        return
    os.makedirs(folder, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    _locked_folders.add(folder)
    try:
        with contextlib.suppress(OSError):  # Some file systems have no locks.
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        _locked_folders.discard(folder)
        os.close(descriptor)
