"""The interface through which sources are tokenized."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt


class Encoder(Protocol):
    """The part of a tokenizer that reading needs."""

    @property
    def name(self) -> str:
        """Identity that goes into the corpus hash; equal names mean equal tokens."""

    @property
    def vocab_size(self) -> int:
        """Number of token ids; every id is below it."""

    @property
    def end_of_text(self) -> int | None:
        """The id that separates documents, or None if a blank line does."""

    def encode(self, text: str) -> npt.NDArray[np.uint32]:
        """Returns the token ids of ``text``, without special tokens added."""

    def encode_batch(self, texts: Sequence[str]) -> list[npt.NDArray[np.uint32]]:
        """Encodes each of several texts."""

    def decode(self, ids: Iterable[int]) -> str:
        """Returns the text of ``ids``; bytes that are not text become U+FFFD."""
