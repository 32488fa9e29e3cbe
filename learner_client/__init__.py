"""Train a PyTorch model as one learner of a Decoupled DiLoCo fleet.

Start with ``Learner``, or with ``Island`` for a multi-process job. Names are imported on first use,
so that importing this package does not import torch.

The docstrings use the terms of docs/concepts.md#glossary and
CONTRIBUTING.md#terms-in-the-code.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decoupled_diloco.security.credentials import Security
    from decoupled_diloco.settings import RunSettings
    from decoupled_diloco.values.versions import Version
    from learner_client.checkpoint.snapshots import SnapshotDirectory
    from learner_client.checkpoint.training_state import (
        SavedLearner,
        TrainingState,
        load_training_state,
        save_training_state,
    )
    from learner_client.core.connection import State
    from learner_client.data.leased_data import DataStatus, LeasedData
    from learner_client.data.order import epoch_order
    from learner_client.errors import DilocoError, Reason, UsageError
    from learner_client.evaluator import Evaluator, PublishedCopy
    from learner_client.island.island import Island
    from learner_client.learner import Learner
    from learner_client.model.inner_state import InnerState, OptimizerState
    from learner_client.model.parameters import ModuleParameters, Parameters
    from learner_client.model.placement import FlatRange, Placement, default_placement
    from learner_client.monitoring.metrics import serve_metrics
    from learner_client.monitoring.overhead import Overhead
    from learner_client.monitoring.status import LearnerStatus
    from learner_client.published.loading import load_published
    from learner_client.transport.run_info import wait_for_settings

__all__ = [
    "DataStatus",
    "DilocoError",
    "Evaluator",
    "FlatRange",
    "InnerState",
    "Island",
    "Learner",
    "LearnerStatus",
    "LeasedData",
    "ModuleParameters",
    "OptimizerState",
    "Overhead",
    "Parameters",
    "Placement",
    "PublishedCopy",
    "Reason",
    "RunSettings",
    "SavedLearner",
    "Security",
    "SnapshotDirectory",
    "State",
    "TrainingState",
    "UsageError",
    "Version",
    "default_placement",
    "epoch_order",
    "load_published",
    "load_training_state",
    "save_training_state",
    "serve_metrics",
    "wait_for_settings",
]

_HOMES = {
    "decoupled_diloco.security.credentials": ("Security",),
    "decoupled_diloco.settings": ("RunSettings",),
    "decoupled_diloco.values.versions": ("Version",),
    "learner_client.core.connection": ("State",),
    "learner_client.data.leased_data": ("DataStatus", "LeasedData"),
    "learner_client.data.order": ("epoch_order",),
    "learner_client.errors": ("DilocoError", "Reason", "UsageError"),
    "learner_client.evaluator": ("Evaluator", "PublishedCopy"),
    "learner_client.model.inner_state": ("InnerState", "OptimizerState"),
    "learner_client.island.island": ("Island",),
    "learner_client.learner": ("Learner",),
    "learner_client.monitoring.metrics": ("serve_metrics",),
    "learner_client.monitoring.overhead": ("Overhead",),
    "learner_client.model.parameters": ("ModuleParameters", "Parameters"),
    "learner_client.model.placement": ("FlatRange", "Placement", "default_placement"),
    "learner_client.published.loading": ("load_published",),
    "learner_client.transport.run_info": ("wait_for_settings",),
    "learner_client.checkpoint.snapshots": ("SnapshotDirectory",),
    "learner_client.monitoring.status": ("LearnerStatus",),
    "learner_client.checkpoint.training_state": (
        "SavedLearner",
        "TrainingState",
        "load_training_state",
        "save_training_state",
    ),
}

if not TYPE_CHECKING:  # Type checkers use the imports above.

    def __getattr__(name: str) -> object:
        home = next((module for module, names in _HOMES.items() if name in names), None)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(importlib.import_module(home), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
