"""The Lightning callback for a script that imports ``pytorch_lightning``. Needs `lightning`."""

import pytorch_lightning

from learner_client.integrations import lightning


class DilocoCallback(lightning.DilocoCallback, pytorch_lightning.Callback):
    """Like ``lightning.DilocoCallback``. Each of the two packages accepts only its own classes."""

    _package = "pytorch_lightning"
