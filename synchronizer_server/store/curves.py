"""Writes a run's curves outside the store's runner, so that no commit waits for them."""

import asyncio
import logging

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.values.curves import Curves
from synchronizer_server.store.disk import DiskStore

logger = logging.getLogger(__name__)


class CurveWriter:
    """Writes the curves of a leader or of a standby. A failure is logged and stops nothing."""

    def __init__(self, store: DiskStore) -> None:
        self._store = store
        self._log = ChangeLogger(logger)

    async def write(self, curves: Curves) -> bool:
        """Returns whether the store holds the curves now."""
        try:
            await asyncio.to_thread(self._store.keep_curves, curves)
        except DilocoError as error:
            message = f"the run's curves could not be stored yet: {error.message}"
            self._log.log("curves", str(error.reason), message, level=logging.WARNING)
            return False
        self._log.forget("curves")
        return True
