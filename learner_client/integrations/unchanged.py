"""Adapts an unchanged script from outside: its folders, its data and its library's methods."""

# ruff: noqa: ANN401 - wrappers take whatever the library does

import contextlib
import functools
import logging
import os
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from decoupled_diloco.config.fields import setting
from decoupled_diloco.config.loading import ENV_PREFIX, load_settings, variables_for

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Settings:
    split_data: bool = setting(True, "whether each learner takes a share of the script's data")


def own_folder_name() -> str:
    """Returns the name of this learner's subfolders; empty without a launcher."""
    return urllib.parse.quote(os.environ.get(f"{ENV_PREFIX}LEARNER_ID", ""), safe="")


def own_folder(folder: str | os.PathLike[str]) -> str:
    """Returns this learner's subfolder of a path or URL, unless the path already lies in one."""
    name = own_folder_name()
    is_own = not name or name in PurePath(folder).parts
    return writable_folder(os.fspath(folder) if is_own else os.path.join(folder, name))


def writable_folder(folder: str) -> str:
    """Returns the folder, or a substitute if it lies in a read-only working directory.

    That happens in containers. The substitute lies under ``outputs`` in the run's directory.
    """
    run_dir = os.environ.get(f"{ENV_PREFIX}RUN_DIR")
    path = Path(os.path.abspath(folder))
    if not run_dir or "://" in folder or not path.is_relative_to(Path.cwd()):
        return folder
    if os.access(next(filter(os.path.exists, (path, *path.parents))), os.W_OK):
        return folder
    moved = os.path.abspath(Path(run_dir, "outputs", path.relative_to(Path.cwd())))
    _LOG.warning("%s is not writable, so the trainer writes to %s instead", path, moved)
    return moved


def splits_data() -> bool:
    """Reads ``DILOCO_SPLIT_DATA``, which learners with data of their own set to false.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the value is not a boolean.
    """
    given = variables_for(_Settings, os.environ)
    return load_settings(_Settings, flags={}, environ=given).value.split_data


def patch_method(owner: type, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replaces a method with the decorated function, whose first argument is the original."""

    def replace(wrapper: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def method(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        setattr(owner, name, method)

    return replace


@contextlib.contextmanager
def wrap_method(owner: Any, name: str, wrapper: Callable[..., Any], *args: Any) -> Iterator[None]:
    """Replaces one object's method by ``wrapper(original, *args, ...)`` until the block ends."""
    previous = vars(owner).get(name)
    vars(owner)[name] = functools.partial(wrapper, getattr(owner, name), *args)
    try:
        yield
    finally:
        if previous is None:
            del vars(owner)[name]
        else:
            vars(owner)[name] = previous
