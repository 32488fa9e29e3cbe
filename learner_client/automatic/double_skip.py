"""Takes a resumed loader back to its place, if the script seems to skip the trained batches too.

After a restart, ``learner.batches`` skips the batches that were trained. A script with resume code
of its own then drops as many again, and that data would never be trained.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from decoupled_diloco.errors import Reason
from learner_client.data.loaders.reader import MANY_STEPS, Reader
from learner_client.private_names import private_name
from learner_client.services.script import Guess, Script


@dataclass
class _BatchUse:
    """What the script has done with a loader's batches.

    Attributes:
        num_nodes: autograd's count of operations when the last batch was given.
        has_dropped: whether a batch was not followed by a forward pass with gradients.
    """

    num_nodes: int | None = None
    has_dropped: bool = False
    is_rewound: bool = False


class DoubleSkip(Guess):
    """Watches the batches that the script takes from resumed loaders before its first step.

    It has not trained on them, so a rewind loses nothing even if it had another reason.
    """

    name = "double_skip"

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self._uses: weakref.WeakKeyDictionary[Reader[Any], _BatchUse] = weakref.WeakKeyDictionary()

    def on_join(self) -> None:
        """Begins to watch."""
        self.script.position.loaders.take = self._take

    def before_step(self) -> None:
        """At the first step, rewinds the loaders of which the script took far too many batches."""
        self.script.position.loaders.take = Reader.take
        for reader in list(self._uses):
            if reader.has_skipped_too and reader.is_restartable and not reader.is_closed:
                self._rewind(reader)
        self._uses.clear()

    def _take(self, reader: Reader[Any], *, within_epoch: bool) -> Any:  # noqa: ANN401 - a batch
        """Returns a reader's next batch, after a rewind if the script has repeated the skip."""
        if reader.match is None or reader.is_read_by_trainer:
            return reader.take(within_epoch=within_epoch)
        use = self._uses.setdefault(reader, _BatchUse())
        use.has_dropped |= use.num_nodes is not None and use.num_nodes == self._count_nodes()
        if not use.is_rewound and _has_repeated_skip(reader):
            if isinstance(reader.epochs.loader, Iterator):
                self._warn_of_iterator(reader, use)
            elif use.has_dropped or reader.has_skipped_too:
                use.is_rewound = True
                self._rewind(reader)
            else:  # It may accumulate more batches than before, or a GradScaler skips its steps.
                self.warn(
                    Reason.DATA_NOT_RESUMED,
                    f"before its first step, the script computed on {reader.num_given} batches, as "
                    "many as batches() had skipped. They count as trained; if the script only "
                    "replays them to find its place, pass start=0",
                )
        batch = reader.take(within_epoch=within_epoch)
        use.num_nodes = self._count_nodes()
        return batch

    def _warn_of_iterator(self, reader: Reader[Any], use: _BatchUse) -> None:
        """Warns of dropped batches. An iterator cannot be rewound, so this names no guess."""
        if use.has_dropped:
            self.script.warn(
                Reason.DATA_NOT_RESUMED,
                f"before its first step, the script dropped {reader.num_given} batches of an "
                "iterator, as many as batches() had skipped, so they are left out; if the script "
                "skips data by itself, pass start=0",
            )

    def _rewind(self, reader: Reader[Any]) -> None:
        self.warn(
            Reason.DATA_NOT_RESUMED,
            f"the script took {reader.num_given} batches before its first step, so "
            f"{reader.epochs.kind} returns to the place at which it had resumed; if the script "
            "skips data by itself, pass start=0",
        )
        self.script.position.loaders.rewind(reader)

    @functools.cached_property
    def _count_nodes(self) -> Callable[[], int | None]:
        """Counts the operations that autograd has recorded on this thread. It needs no hook."""
        count = private_name(
            "torch:_C._autograd._get_sequence_nr",
            without="a script that drops a few trained batches by itself skips them twice",
            warn=self.script.warn,
        )
        return count or (lambda: None)


def _has_repeated_skip(reader: Reader[Any]) -> bool:
    """Whether the script has taken as many batches as were skipped, in all epochs or in this."""
    skipped = reader.num_skipped, reader.epochs.epoch_after(reader.num_skipped)[1]
    most_per_step = MANY_STEPS if reader.resumed_from is None else reader.resumed_from.most_per_step
    return reader.num_given > most_per_step and reader.num_given in skipped
