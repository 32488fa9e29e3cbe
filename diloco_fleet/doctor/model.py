"""Checks that this machine has the fleet's data and model layout."""

import contextlib
import pkgutil
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, cast

import torch
from torch import nn

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.layout import Layout, first_difference, layout_in
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from diloco_fleet.doctor.findings import Check, Finding, failed, skipped
from learner_client.model.parameters import ModuleParameters
from learner_client.train.setup import setup_of
from learner_client.train.tokens.cache import CachedTokens

_READ_S: Final = 20.0

Factory = Callable[[], nn.Module]


def _read_both_ends(tokens: CachedTokens) -> None:
    """Shows that the shards of an indexed corpus can be read from this machine."""
    deadline = time.monotonic() + _READ_S
    ends = [range(1), range(len(tokens) - 1, len(tokens))]
    if tokens.read(ends, lambda: time.monotonic() > deadline) is None:
        raise DilocoError(
            Reason.UNAVAILABLE, "the storage of the corpus's token shards does not answer; check it"
        )


def check_data(run: RunSettings, folder: Path) -> tuple[Finding, Factory | None]:
    """Opens and hashes the corpus as the shipped trainer does; also gives that trainer's model."""
    if not run.trainer_json:
        return skipped(Check.DATA, "the data of your own training loop cannot be checked"), None
    try:
        setup = setup_of(run, folder)
        if isinstance(tokens := setup.corpus.train, CachedTokens):
            _read_both_ends(tokens)
    except DilocoError as error:
        return failed(Check.DATA, error, "copy the run's data folder to --run-dir"), None
    if not setup.trainer.corpus_hash:
        found = Finding(Check.DATA, f"{folder} is intact, but the run names no hash to compare")
        return found.warn("set corpus_hash, as `diloco prepare` does"), setup.build_model
    detail = f"{folder} has the run's hash, {setup.trainer.corpus_hash[:12]}"
    return Finding(Check.DATA, detail), setup.build_model


def check_layout(
    factory: Factory, embedding_names: Collection[str], run: RunSettings, fleet: GetRunResponse
) -> tuple[Finding, Layout | None]:
    """Compares a model with the fleet's as Join would; also gives its layout, where it has one."""
    try:
        parameters = ModuleParameters(
            _shapes_only(factory), embedding_names=embedding_names or None
        )
        difference = first_difference(parameters.tensors, tensors_from(fleet.tensors))
        if fleet.tensors and difference:
            found = Finding(Check.LAYOUT, f"{difference} ('there' is the fleet)")
            return found.fail(Reason.LAYOUT_MISMATCH, "train the same model everywhere"), None
        layout = layout_in(run, parameters.tensors)
    except DilocoError as error:
        return failed(Check.LAYOUT, error, "change the model or the run's settings"), None
    except Exception as error:  # raised by the user's code
        found = Finding(Check.LAYOUT, f"building the model raises {error!r}")
        remedy = "--model must return an nn.Module, take no arguments and work on the meta device"
        return found.fail(Reason.CONFIG_INVALID, remedy), None
    if fleet.tensors and layout.fingerprint != fleet.layout_fingerprint:
        found = Finding(Check.LAYOUT, "the same tensors give other fragments than in the fleet")
        return found.fail(Reason.LAYOUT_MISMATCH, "install the fleet's release"), layout
    whose = "as in the fleet" if fleet.tensors else "and the fleet has no model yet"
    detail = f"{layout.num_parameters:,} parameters in {layout.num_fragments} fragments, {whose}"
    return Finding(Check.LAYOUT, detail, {"fingerprint": layout.fingerprint}), layout


def _shapes_only(factory: Factory) -> nn.Module:
    """Builds the model with one element per parameter, to spare a running learner's memory."""
    with torch.device("meta"):
        model = factory()
    # One for each parameter, so that tied ones stay one object.
    stand_ins = {
        x: nn.Parameter(torch.zeros((), dtype=x.dtype).expand(x.shape), x.requires_grad)
        for x in model.parameters()
    }
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, stand_ins[parameter])
    return model


def build_named(name: str) -> nn.Module:
    """Calls ``MODULE:FUNCTION``, importing as ``python -m`` does. Its output goes to stderr."""
    sys.path.insert(0, "")
    try:
        with contextlib.redirect_stdout(sys.stderr):
            return _imported(name)()
    finally:
        sys.path.remove("")


def _imported(name: str) -> Factory:
    try:
        with torch.device("cpu"):  # not the meta device, which is only for the model
            return cast("Factory", pkgutil.resolve_name(name))
    except (Exception, SystemExit) as error:  # a script that parses the doctor's arguments exits
        raise invalid(
            f"importing {name} raises {error!r}; give --model MODULE:FUNCTION, and keep what the "
            'module runs as a script under `if __name__ == "__main__":`'
        ) from error
