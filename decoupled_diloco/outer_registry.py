"""Finds an outer optimizer by name: a built-in one, or an entry point of an installed package.

The settings import this module, so it loads a class, and with it NumPy, only on request.
"""

import functools
import inspect
import pkgutil
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.config.spellings import keyword
from decoupled_diloco.errors import Reason, UsageError

ENTRY_POINTS: Final = "decoupled_diloco.outer_optimizers"

BUILT_IN: Final = tuple(
    keyword(x.name)
    for x in pkgutil.iter_modules([str(Path(__file__).parent / "outer" / "optimizers")])
)


class MissingOptimizerError(UsageError):
    """This process cannot load an outer optimizer. The file or message that names it is intact."""


@functools.cache
def load_optimizer(name: str) -> Any:  # noqa: ANN401 - `OuterOptimizer.named` has the type
    """Returns the subclass of `OuterOptimizer` with this name. Raises `MissingOptimizerError`."""
    if name in BUILT_IN:
        module = name.replace("-", "_")
        kind = name.title().replace("-", "")
        return pkgutil.resolve_name(f"decoupled_diloco.outer.optimizers.{module}:{kind}")
    from importlib.metadata import entry_points  # noqa: PLC0415 - it slows every start

    installed = entry_points(group=ENTRY_POINTS)
    if not (found := {x.value: x for x in installed if keyword(x.name) == name}):
        names = ", ".join(sorted({*BUILT_IN, *(keyword(x.name) for x in installed)}))
        raise _missing(name, f"give one of {names}, or install the package that provides it here")
    if len(found) > 1:
        raise _missing(name, f"both {' and '.join(found)} have that name; uninstall one of them")
    [(target, entry_point)] = found.items()
    try:
        loaded = entry_point.load()
    except Exception as error:
        raise _missing(name, f"{target} cannot be loaded ({error!r}); mend its package") from error
    base = pkgutil.resolve_name("decoupled_diloco.outer:OuterOptimizer")
    if base not in getattr(loaded, "__mro__", ()):
        raise _missing(name, f"{target} is no subclass of OuterOptimizer; mend its entry point")
    if "self" in inspect.signature(loaded.step).parameters:
        raise _missing(name, f"the step of {target} is no class method; mend its package")
    settings = pkgutil.resolve_name("decoupled_diloco.settings:RunSettings").__dataclass_fields__
    if unknown := ", ".join(sorted(loaded.defaults.keys() - settings.keys())):
        raise _missing(
            name, f"the defaults of {target} name {unknown}, which is no setting of [run]"
        )
    return loaded


def _missing(name: str, why: str) -> MissingOptimizerError:
    return MissingOptimizerError(Reason.CONFIG_INVALID, f"outer_optimizer is {name!r}; {why}")
