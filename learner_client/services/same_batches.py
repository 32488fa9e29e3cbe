"""Samples the model's inputs, so that the leader can warn of equal or replayed batches.

The `fingerprints` module computes each process's opening, and ``recurs`` means that the opening's
batches came again in a later epoch. The leader compares the openings of all learners with each
other, and each opening with the same learner's first one.
"""

from __future__ import annotations

from torch import nn

from learner_client.core.openings import OpeningRecorder
from learner_client.services.fingerprints import BatchFingerprints
from learner_client.services.script import Script


class SameBatches:
    """Reports the opening of this process's batches. In an island, only rank 0 does."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._fingerprints = BatchFingerprints()
        self._recorder: OpeningRecorder | None = None

    def on_join(self) -> None:
        """Begins to sample. Only an ``nn.Module`` shows its batches."""
        session = self._script.session
        model = self._script.model
        if session is None or self._script.options.is_local or not isinstance(model, nn.Module):
            return
        # The leader hands out leased data, and rightly hands out a lost lease again.
        if session.view.settings.data_mode == "shards":
            self._recorder = OpeningRecorder(session.view.local_step)
            self._fingerprints.start(model, self._script.warn)

    def on_batch(self, batch: object) -> None:
        """Keeps a sample, in case the model's inputs cannot be seen."""
        self._fingerprints.on_batch(batch)

    def before_step(self) -> None:
        """Puts the opening into the step's report, and the learner's first into its checkpoints."""
        if (recorder := self._recorder) is None:
            return
        for fingerprint in self._fingerprints.after_step():
            recorder.observe(fingerprint)
        if recorder.is_done:
            self._fingerprints.stop()
        position = self._script.position
        opening = recorder.opening
        if opening is not None and position.first_opening in (None, opening._replace(recurs=False)):
            position.first_opening = opening
        self._script.probe.opening = opening

    def after_step(self) -> None:
        """Prepares to sample the next forward pass."""
        self._fingerprints.look_ahead()

    def on_leave(self) -> None:
        """Removes the profile function."""
        self._fingerprints.stop()
