"""Looks up other libraries' private names when they are needed, since any release may drop one."""

import logging
import operator
import pkgutil
from collections.abc import Callable, Iterable
from typing import Any, Final

from decoupled_diloco.errors import Reason

_LOG: Final = logging.getLogger("learner_client")

Warn = Callable[[Reason, str], None]


def log_warning(reason: Reason, message: str) -> None:
    """A `Warn` for code that has no run to send the warning to."""
    _LOG.warning("%s: %s", reason, message)


def private_name(path: str, *, without: str, warn: Warn = log_warning) -> Any:  # noqa: ANN401
    """Returns an object of another library. If it is gone, warns and returns None.

    Args:
        path: as in ``torch.nn:Module._call_impl``.
        without: the consequence of its absence, as a clause.
        warn: raises the warning.
    """
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        library = path.replace(":", ".").partition(".")[0]
        _warn_of_absence(library, path.replace(":", "."), without, warn)
        return None


def has_names(
    owner: object, paths: Iterable[str], library: str, *, without: str, warn: Warn = log_warning
) -> bool:
    """Whether an object of a library has all these dotted attributes. If not, it warns."""
    for path in paths:
        try:
            operator.attrgetter(path)(owner)
        except AttributeError:
            _warn_of_absence(library, path, without, warn)
            return False
    return True


def _warn_of_absence(library: str, name: str, without: str, warn: Warn) -> None:
    warn(
        Reason.FEATURE_DISABLED,
        f"this version of {library} lacks {name}, so {without}; upgrade decoupled-diloco, or "
        f"install the {library} of its lock file",
    )
