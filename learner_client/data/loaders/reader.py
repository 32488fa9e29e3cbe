"""Tracks one loader of a script or a trainer, and continues it after a restart.

A reader remembers the loader's place before each recent batch, because a trainer may fetch batches
before it trains on them. A step must record the position before these prefetched batches, or a
restart would leave them out.

To resume, call `Reader.try_match` with a recorded position, and then `resume` or `give_up`. At the
first step, a reader warns if it may now repeat or leave out data.

A position consists of a ``place`` (epoch, samples and batches so far), the epoch's ``start`` (its
shuffle and checksums of its first batch), and perhaps the loader's own ``state``. A reader's
``start`` is unrelated: it is the script's argument, the batches to skip, or None to resume. This
library's own samplers and streams are *self-positioned* by a count.
"""

import itertools
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from typing import Any, Final

from torch.utils.data import DataLoader

from decoupled_diloco.errors import Reason, conflict, invalid
from learner_client.data.cursor import Cursor, loader_parts
from learner_client.data.loaded import LoadedPosition
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.recognition import Continuation, is_alike, recognize
from learner_client.data.record import EpochStart, LoaderPosition, Place
from learner_client.data.sources import SourceMeter
from learner_client.private_names import private_name

_LOG: Final = logging.getLogger("learner_client")

_MANY_STEPS: Final = 20
"""No step consumes this many steps' batches, even if a ``GradScaler`` skips some steps."""
_MAX_AHEAD: Final = 256


class Reader[T](Cursor[T]):
    """The cursor of a call of ``batches`` or ``resume_loader`` whose position is recorded.

    Args:
        loaded: the record from which this process resumes.
        on_begin: positions the reader, together with those that the script may zip() it with.
        on_close: is told when the reader ends.

    Attributes:
        is_self_positioned: whether it reads a sampler or stream of this library, which resumes by
            itself.
        meter: counts the samples of that sampler or stream, if the size of the batches is known.
        start: the number of batches that the script asked to skip, if it did.
        shuffle_seed: makes each epoch's order depend only on this seed and the epoch.
        batches_per_step: as a trainer has stated it; None for the script's own loop.
        resumed_from: the recorded position that it has continued, if any.
        match: the place in this loader that corresponds to that position, or to the learner's
            number of steps if there was no record.
        num_skipped: the batches before the place at which it began in this process.
        num_given: batches yielded since the last inner step, plus that step's `num_ahead`.
        num_ahead: batches that a trainer has fetched, but does not train on in this step.
        num_steps: inner steps that consumed batches from it.
    """

    def __init__(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None,
        *,
        loaded: LoadedPosition,
        on_begin: Callable[[Reader[T]], None],
        on_close: Callable[[Reader[T]], None],
    ) -> None:
        super().__init__(loader)
        self._loaded = loaded
        self._on_begin = on_begin
        self._on_close = on_close
        self._warn = partial(loaded.warn, Reason.DATA_NOT_RESUMED)
        self.epochs = Epochs(loader, shuffle_seed, loaded.warn)
        self.is_self_positioned = inspection.follows_local_step(loader)
        self.meter, self._samples_per_batch = _find_meter(loader)
        self.start = start
        self.shuffle_seed = shuffle_seed
        self.batches_per_step = batches_per_step
        self.resumed_from: LoaderPosition | None = None
        self.match: Continuation | None = None
        self.num_skipped = 0
        self.num_given = 0
        self.num_ahead = 0
        self.num_steps = 0
        self._is_rewound = False
        """Whether a repeated skip has been handled, which happens only once."""
        self._has_dropped = False
        """Whether the script took a batch without a forward pass on the one before."""
        self._num_nodes: int | None = None
        """Autograd's count of operations when the last batch was given."""
        self._most_per_step = 0
        self._fewest_per_step: int | None = None
        self._places_before_batches = deque[tuple[EpochStart | None, Place]](maxlen=_MAX_AHEAD)

    def check(self) -> None:
        """See `Cursor`."""
        if self.start is not None and self.start < 0:
            raise invalid(f"start is {self.start}; at least 0")
        if self.shuffle_seed is not None and not inspection.random_samplers(self.loader):
            raise conflict(
                "shuffle_seed needs a loader with PyTorch's RandomSampler, SubsetRandomSampler or "
                "WeightedRandomSampler; seed any other sampler yourself, as with learner.shard"
            )

    def begin(self) -> None:
        """See `Cursor`."""
        self._on_begin(self)

    def next_batch(self, *, within_epoch: bool = False) -> T:
        """See `Cursor`. With ``within_epoch``, it raises StopIteration at the end of an epoch."""
        if self.match is not None and not self._loaded.has_stepped:
            self._undo_second_skip()
        before = self.epochs.start, self.epochs.place
        batch = self.epochs.next_in_epoch() if within_epoch else next(self.epochs)
        self._places_before_batches.append(before)
        self.num_given += 1
        if self.meter is not None:
            self.meter.on_given(self._samples_per_batch)
        return batch

    def close(self) -> None:
        """See `Cursor`."""
        self.epochs.close()
        self.is_closed = True
        self._on_close(self)

    @property
    def _is_restartable(self) -> bool:
        """Whether the loader has no position of its own, which the script may have set."""
        parts = loader_parts(self.loader)
        return not any(isinstance(x, Iterator) or inspection.has_state(x) for x in parts)

    @property
    def may_resume(self) -> bool:
        """Whether the record may move it. If not, the script positions it."""
        joined = self._loaded.joined
        if self.start or not joined.resumes:
            return False
        if self.batches_per_step:
            return self.start is None
        if joined.restores_itself:
            return False
        if self.start == 0:
            # In a branch, start=0 discards only the parent's position. A restart still resumes.
            is_new = self._loaded.is_inherited or self._loaded.has_stepped
            return joined.is_branch and not is_new and self._is_restartable
        # Without our checkpoints, the script may have positioned an iterator or a stateful loader.
        return joined.has_checkpoints or self._is_restartable

    @property
    def _has_skipped_too(self) -> bool:
        """Whether the script seems to skip the trained batches, although this reader has resumed.

        The sign is that the script has read far more samples than any recorded step consumed.
        """
        if self.resumed_from is None or self.batches_per_step:
            return False
        size = self.epochs.batch_size
        recorded = self.resumed_from
        most_samples_per_step = recorded.most_per_step * max(recorded.start.batch_size, size)
        return self.num_given * size > _MANY_STEPS * most_samples_per_step

    def _advise(self, text: str) -> str:
        """Returns advice about ``start``, or "" if the script passes it already or is a trainer."""
        return text if self.start is None and not self.batches_per_step else ""

    def end_step(self) -> LoaderPosition | None:
        """Counts the step's batches, and returns the position after the trained ones.

        Returns None if this loader does not feed the training.
        """
        if self._loaded.is_restarting:
            if self._has_skipped_too and self._is_restartable and not self.is_closed:
                self._rewind()
            if not self.is_self_positioned:
                self._warn_of_restart()
        num_ahead = max(min(self.num_ahead, self.num_given, len(self._places_before_batches)), 0)
        num_trained = self.num_given - num_ahead
        self.num_given = num_ahead
        if self.meter is not None:
            self.meter.num_ahead = num_ahead * self._samples_per_batch
        self.num_steps += bool(num_trained)
        self._most_per_step = max(self._most_per_step, num_trained)
        if self._fewest_per_step is None or num_trained < self._fewest_per_step:
            self._fewest_per_step = num_trained
        now = self.epochs.start, self.epochs.place
        start, place = self._places_before_batches[-num_ahead] if num_ahead else now
        # A loader that fed only one earlier step is assumed to be an evaluation loader that the
        # script has left open.
        is_feeding = num_trained or self.num_steps > 1 or self.resumed_from is not None
        if not is_feeding or start is None:
            return None
        # A first step may include batches that the script dropped, or that a GradScaler skipped.
        fewest = self._fewest_per_step if self.num_steps > 1 else min(num_trained, 1)
        return LoaderPosition(start, place, self._most_per_step, fewest)

    # -- resuming --------------------------------------------------------------------------

    def try_match(self, position: LoaderPosition) -> bool:
        """Sets `match`, and returns whether the loader can continue at a recorded position.

        This may start the loader to compare its samples; see `recognize`. After True, `resume` or
        `give_up` must follow.
        """
        loaded = self._loaded
        if self.start == 0 and position.is_idle:
            return False  # It may be the parent run's position, which start=0 has discarded.
        has_counts = loaded.loaded_record.sources is not None
        if has_counts and self.meter and loaded.sources.recorded(self.meter) is None:
            return False  # The reader's source is new, so the position belongs to another.
        # A loader's saved state is used without comparing samples. After the first epoch, the order
        # depends on random generators that only this state holds, so a comparison would fail. A
        # branch may have new data, so it does compare while that is possible.
        must_compare = loaded.is_inherited and position.place.epoch == 0
        if self._can_load_state(position) and not must_compare:
            self.match = Continuation(position.place)
        elif self.is_self_positioned:
            self.match = None
        else:
            self.match = recognize(self.epochs, position, is_inherited=loaded.is_inherited)
        return self.match is not None

    def give_up(self) -> None:
        """Undoes `try_match`."""
        self.epochs.give_up()
        self.match = None

    def resume(self, position: LoaderPosition) -> None:
        """Continues at the matched position, and tells the user so."""
        can_jump = self.epochs.is_indexed or position.state
        announce(
            f"{position.start.loader} continues after {position.place.num_batches} batches"
            + ("" if can_jump else ", which it loads and drops")
            + self._advise("; to begin anew, pass start=0 to batches()")
        )
        self._move_to(position)
        self._warn_of_doubt()

    def _move_to(self, position: LoaderPosition) -> None:
        """Moves to the matched position, and past the steps that were trained after its record.

        Each of those steps is assumed to have consumed the fewest batches of any recorded step.
        """
        assert self.match is not None, "try_match has succeeded"
        epochs = self.epochs
        if position.state is not None and self._can_load_state(position):
            state, saved_at = position.state
            # The state may be from an earlier epoch, to which the recorded shuffle does not apply.
            draws = position.start.draws if saved_at.epoch == position.place.epoch else {}
            epochs.load(state, saved_at, draws)
        epochs.advance(position.start, self.match.place)
        num_batches = self._loaded.num_later_steps * (position.fewest_per_step or 0)
        num_samples = num_batches * position.start.batch_size
        # If the number of ranks has changed, the match is a scaled place. Scale these samples too.
        if position.place.num_samples:
            num_samples = num_samples * self.match.place.num_samples // position.place.num_samples
        self.skip_to(position.place.num_batches + num_samples // epochs.batch_size)
        self.resumed_from = position
        self._most_per_step = position.most_per_step

    def skip_to(self, num_batches: int) -> None:
        """Loads and drops batches until the loader has yielded at least ``num_batches`` in all."""
        num_left = max(num_batches - self.epochs.place.num_batches, 0)
        deque(itertools.islice(self.epochs, num_left), maxlen=0)
        self.num_skipped = self.epochs.place.num_batches

    def _can_load_state(self, position: LoaderPosition) -> bool:
        has_state = position.state is not None and inspection.has_state(self.loader)
        return has_state and position.start.loader == self.epochs.kind

    def resume_by_steps(self) -> None:
        """Without a record, skips one batch for each earlier step, or a trainer's accumulation.

        A script's own loader is skipped only if its record is known to be lost. If the run never
        had a record, the script may position its data by itself.
        """
        joined = self._loaded.joined
        # Without checkpoints, or in a branch, the steps may well have had other data.
        is_lost = self._loaded.is_record_lost and joined.has_checkpoints and not joined.is_branch
        may_skip = self.batches_per_step or (is_lost and self._is_restartable)
        if may_skip and not self.is_self_positioned:
            self.skip(joined.local_step * (self.batches_per_step or 1))
            doubt = f"no record is left of its {joined.local_step} inner steps"
            self.match = Continuation(self.epochs.place, doubt)
            self._warn_of_doubt()

    def _warn_of_doubt(self) -> None:
        if (match := self.match) is not None and match.doubt:
            self._warn(
                f"{self.epochs.kind} continues by count, at sample {match.place.num_samples} of "
                f"epoch {match.place.epoch}, because {match.doubt}. If the order has changed, this "
                "epoch repeats some samples and leaves out others"
                + self._advise(". For new data or another place, pass start to batches()"),
            )

    def skip(self, num_batches: int) -> None:
        """Starts after ``num_batches``, counted over all epochs.

        If an unclaimed position is in the epoch that this reaches, the reader claims it, and
        repeats that epoch's recorded shuffle.
        """
        epochs = self.epochs
        epoch, num_left = epochs.epoch_after(num_batches)
        alike = (x for x in self._loaded.unclaimed if is_alike(epochs, x.start))
        if known := next((x for x in alike if x.place.epoch == epoch), None):
            self._loaded.claim(known)
        draws = known.start.draws if known else {}
        shuffle_seed = self.shuffle_seed
        if self._loaded.bare_count is not None:
            shuffle_seed = self._loaded.bare_count.choose_seed(shuffle_seed)
        epochs.skip(num_batches, draws, shuffle_seed)
        self.num_skipped = num_batches
        is_drawn_anew = not known and epochs.start and epochs.start.is_shuffled_globally
        if self.start and num_left and epochs.is_indexed and is_drawn_anew:
            self._warn(
                f"batches() skips {num_left} batches of an order that is drawn anew, so this epoch "
                "may repeat samples; pass shuffle_seed=learner.shard for an order that recurs",
            )

    # -- noticing data that repeats or is left out ------------------------------------------

    def _undo_second_skip(self) -> None:
        """Rewinds a resumed reader if the script has just skipped the trained batches as well.

        It is called before each batch. A first step may take as many batches by chance, when a
        GradScaler skips it, but then the script has computed on each of them.
        """
        num_nodes = self._count_nodes()
        self._has_dropped |= num_nodes is not None and num_nodes == self._num_nodes
        self._num_nodes = num_nodes
        if self.batches_per_step or self._is_rewound:
            return
        # The script may have skipped the batches of all epochs, or only those of this one.
        skipped = self.num_skipped, self.epochs.epoch_after(self.num_skipped)[1]
        most = _MANY_STEPS if self.resumed_from is None else self.resumed_from.most_per_step
        if self.num_given <= most or self.num_given not in skipped:
            return
        if not (self._has_dropped or self._has_skipped_too):
            self._warn(
                f"before its first step, the script computed on {self.num_given} batches, as "
                "many as batches() had skipped. They count as trained; if the script only "
                "replays them to find its place, pass start=0",
            )
            return
        self._is_rewound = True
        if not isinstance(self.loader, Iterator):
            self._rewind()
            return
        self._warn(
            f"before its first step, the script took {self.num_given} batches of an iterator, as "
            "many as batches() had skipped; if the script skips data by itself, pass start=0",
        )

    @cached_property
    def _count_nodes(self) -> Callable[[], int | None]:
        """Counts the operations that autograd has recorded on this thread. It needs no hook."""
        without = "a script that drops a few trained batches by itself skips them twice"
        path = "torch:_C._autograd._get_sequence_nr"
        return private_name(path, without=without, warn=self._loaded.warn) or (lambda: None)

    def _rewind(self) -> None:
        """Moves back to where it had resumed. No step may have used it yet."""
        self._warn(
            f"the script took {self.num_given} batches before its first step, so "
            f"{self.epochs.kind} returns to the place at which it had resumed; if the script "
            "skips data by itself, pass start=0",
        )
        self.epochs.rewind()
        self.num_given = 0
        if self.resumed_from is None:
            self.skip(self.num_skipped)
        elif self.try_match(self.resumed_from):
            self._move_to(self.resumed_from)

    def _warn_of_restart(self) -> None:
        """Warns if it may repeat or leave out data after this restart."""
        if self.match is None:
            if self.num_given:
                self._warn_of_fresh_start()
        elif self._has_skipped_too:
            self._warn(
                f"the script took {self.num_given} batches before its first step, although "
                "batches() had resumed; if the script skips data by itself, pass start=0"
            )
        elif self.epochs.is_approximate:
            self._warn(
                f"{self.epochs.kind} continues at its count, but draws random numbers within an "
                "epoch that cannot be repeated. If those choose the samples, some will come "
                "twice; draw them from a generator that is seeded for each epoch"
                + self._advise(", or seed it with learner.seed() and pass start=0")
            )

    def _warn_of_fresh_start(self) -> None:
        """Warns of a reader that the record has not positioned, unless that seems intended."""
        loaded = self._loaded
        record = loaded.loaded_record
        steps = f"{loaded.joined.local_step} inner steps"
        began = f"after {steps}, {self.epochs.kind} begins at its first batch"
        # ``--skip-data`` sets the model back to a snapshot but keeps the newest record, so that the
        # data in between is not trained again. A reader that began before that record defeats this.
        recorded = min((x.place.num_batches for x in record.positions if not x.is_idle), default=0)
        if record.is_skipped_to and not self.may_resume and self.num_skipped < recorded:
            self._warn(
                "the run was restored with --skip-data, but the script positions "
                f"{self.epochs.kind} by itself, and may train on the skipped data; move it past "
                f"the data of {steps}"
            )
        elif self.start is None and self.may_resume:
            found = ", ".join(
                f"{x.start.loader} after {x.place.num_batches} batches" for x in loaded.unclaimed
            )
            why = found and f"its samples are not known to be those of {found}"
            advice = self._advise(
                ". Pass start=0 to batches() if that is right, or start=learner.local_step times "
                "the batches per step to skip anyway"
            )
            self._warn(f"{began}, because {why or 'it has no record'}{advice}")
        elif loaded.is_inherited or loaded.joined.restores_itself:
            return
        elif any(_is_repeating(self.epochs, x) for x in loaded.unclaimed):
            self._warn(
                f"{began}, and repeats data. To continue instead, give the learner checkpoints, "
                "keep data_position in automatic, and call batches() without start"
            )


def announce(message: str) -> None:
    """Logs a resume. A script that has not set up logging would show only warnings."""
    if _LOG.hasHandlers():
        _LOG.info("%s", message)
    else:
        sys.stderr.write(f"{message}\n")


def _is_repeating(epochs: Epochs[Any], recorded: LoaderPosition) -> bool:
    """Whether a loader has restarted at the first batch of data that was trained much further."""
    fed_every_step = bool(recorded.fewest_per_step)
    if epochs.start is None or not epochs.start.values or not fed_every_step:
        return False
    is_far_behind = recorded.place.num_batches > _MANY_STEPS * epochs.place.num_batches
    return is_far_behind and recorded.start.values == epochs.start.values


def _find_meter(loader: object) -> tuple[SourceMeter | None, int]:
    """Returns the meter of the source that a loader reads directly, and the samples per batch.

    Only this library's samplers and streams have one. For other loaders, it returns (None, 0).
    """
    parts: list[Any] = [loader]
    items_per_batch = 1
    # Accelerate's loaders have this attribute, and may cut or join the batches.
    if isinstance(loader, DataLoader) and not hasattr(loader, "base_dataloader"):
        parts = [loader.dataset, loader.batch_sampler, loader.sampler]
        items_per_batch = loader.batch_size or 1
    for part in parts:
        if getattr(type(part), "follows_local_step", False) and hasattr(part, "_meter"):
            return part._meter, items_per_batch * part._samples_per_item
    return None, 0
