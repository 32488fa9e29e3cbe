"""Values that are made at every inner step of every learner, or in every round."""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def frequent[T](cls: type[T]) -> type[T]:
    """A dataclass that is frozen by the type checker alone.

    ``frozen=True`` sets every field through ``object.__setattr__``, which makes a value
    several times slower to build.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
