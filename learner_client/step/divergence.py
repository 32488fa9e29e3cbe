"""Decides what a learner does once its parameters have become NaN or infinite."""

from __future__ import annotations

import logging
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.state.exchange import Exchange

_LOG = logging.getLogger(__name__)

MAX_RESTORES: Final = 5
"""Restores in a row, without a full sync of accepted pushes in between, before giving up."""


class DivergenceGuard:
    """Asks for a reset to the published copy when a push is refused as ``NON_FINITE``.

    The synchronizer checks every push anyway, so healthy steps pay for no check of their own.
    """

    def __init__(self, learner_id: str, exchange: Exchange) -> None:
        self._learner_id = learner_id
        self._exchange = exchange
        self._restored_at_step = -1
        self._accepted_at_restore = 0
        self._num_restores = 0

    def needs_restore(self) -> bool:
        """Whether to reset the model to the published copy at this step boundary.

        Raises:
            DilocoError: ``NON_FINITE`` if restoring has not helped.
        """
        exchange = self._exchange
        # Pushes that were copied before the last restore may still be refused after it.
        if exchange.non_finite_step <= self._restored_at_step:
            return False
        assert exchange.layout is not None, "joined"
        accepted = exchange.counts.pushes["ACCEPTED"]
        if accepted - self._accepted_at_restore >= exchange.layout.num_fragments:
            self._num_restores = 0
        if self._num_restores == MAX_RESTORES:
            raise DilocoError(
                Reason.NON_FINITE,
                f"the parameters of {self._learner_id} became NaN or infinite again after each of "
                f"{MAX_RESTORES} restores from the published copy; check its data, hardware and "
                "learning rate, and give the Learner the optimizer so that its state is reset too",
            )
        self._num_restores += 1
        self._restored_at_step = exchange.core.local_step
        self._accepted_at_restore = accepted
        _LOG.warning(
            "%s: the parameters are NaN or infinite; restoring the published copy",
            self._learner_id,
        )
        return True
