"""Finds out whether a script ends with the run's final model, and tells the user."""

import contextlib
import logging
import os
import sys
from pathlib import Path
from typing import Final

from decoupled_diloco.values.versions import Version
from learner_client.options import LearnerOptions
from learner_client.services.saved_model import RECORD_SUFFIX, Finality, MarkPlace, SavedModel
from learner_client.session import Session

_LOG: Final = logging.getLogger("learner_client")


class Ending:
    """Judges whether a learner's last weights are final. In an island, only rank 0 judges."""

    def __init__(self, options: LearnerOptions) -> None:
        self._options = options
        self._adopted: dict[int, Version] | None = None
        self._saved: SavedModel | None = None
        self._has_left = False

    def on_adopted(self, session: Session) -> None:
        """Notes that the model holds the published parameters."""
        self._adopted = session.exchange.core.versions

    def on_changed(self) -> None:
        """Notes that a step or the script has changed the weights since they were adopted."""
        self._adopted = None

    def on_left(self, session: Session, *, has_script_ended: bool, has_met: bool) -> None:
        """Judges the weights, and records and logs the result, once the learner has left.

        With ``has_met``, all sites have made the script's passes, which are the run's length.
        """
        if self._has_left or self._options.is_local or not session.exchange.bases:
            return
        self._has_left = True
        versions = (self._adopted or session.exchange.core.versions).values()
        term, global_step = max((x.term, x.global_step) for x in versions)
        self._saved = saved = SavedModel(
            learner_id=str(self._options.learner_id),
            finality=self._judge(session, has_met=has_met),
            term=term,
            global_step=global_step,
        )
        self._record(saved)
        is_ambiguous = has_script_ended and not (session.view.finished or has_met)
        # Under `async with`, the leave is still on its way, and many learners share the output.
        is_known = session.exchange.connection.farewell is not None or self._adopted is not None
        if is_ambiguous and is_known and _LOG.getEffectiveLevel() == logging.WARNING:
            # The sites end with different models, so a script without a log needs this line too.
            sys.stderr.write(f"{saved.describe()}\n")
        else:
            _LOG.info(saved.describe())

    def claim(
        self,
        folder: str | os.PathLike[str],
        *,
        place: MarkPlace = MarkPlace.INSIDE,
        may_create: bool = False,
    ) -> None:
        """Declares that a folder holds the last weights, and marks it unless they are final.

        It does nothing before the learner has left, or if the folder is not on this machine.
        ``may_create`` is for a folder into which the script has yet to save.
        """
        if self._saved is None:
            return
        if may_create:
            with contextlib.suppress(OSError):  # Then the script cannot save there either.
                os.makedirs(folder, exist_ok=True)
        if not os.path.isdir(folder):
            return
        path = Path(os.path.abspath(folder))
        is_new = str(path) not in self._saved.folders
        saved = self._saved = self._saved.with_folder(path, place)
        saved.mark(path)
        self._record(saved)
        if is_new and saved.finality is not Finality.FINAL:
            _LOG.warning(
                "%s may not hold the run's final model; see %s", path, saved.name_mark(path)
            )

    def _judge(self, session: Session, *, has_met: bool) -> Finality:
        if self._adopted is None:
            return Finality.OWN
        held = [version.global_step for _, version in sorted(self._adopted.items())]
        if session.view.finished:
            is_current = self._adopted == session.exchange.core.versions
            is_final = is_current and not session.exchange.count_not_final()
            return Finality.FINAL if is_final else Finality.BEHIND
        farewell = session.exchange.connection.farewell
        if farewell is None:
            return Finality.OPEN
        if list(farewell.clock.known_global_steps) != held:
            return Finality.BEHIND
        is_last = farewell.HasField("num_unfinished") and not farewell.num_unfinished
        may_commit = session.exchange.pushed_global_step > max(held)
        is_over = is_last and not may_commit and not session.view.settings.has_end
        return Finality.FINAL if is_over or has_met else Finality.OPEN

    def _record(self, saved: SavedModel) -> None:
        journal = self._options.journal
        if isinstance(journal, str | Path) and os.path.isfile(journal):
            saved.write(Path(journal).with_suffix(RECORD_SUFFIX))


def finish_rounds(session: Session) -> None:
    """Stops pushing, and waits for the rounds that have this learner's pushes.

    In a run without a length, one of those rounds may be the run's last. It does not wait if the
    quorum is above 1, because the round might need a learner that has ended, and never commit.
    """
    run = session.view.settings
    exchange = session.exchange
    if run.has_end or run.quorum > 1 or not exchange.connection.online:
        return
    session.exchange.void_progress()
    global_step = exchange.pushed_global_step
    is_behind = session.view.global_step < global_step
    if is_behind and not session.wait_synced(run.push_timeout_s, global_step):
        _LOG.warning(
            "global step %d has this learner's work, but did not arrive within %g s, so the "
            "trainer ends without it",
            global_step,
            run.push_timeout_s,
        )
