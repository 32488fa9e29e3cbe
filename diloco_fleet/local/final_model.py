"""Finds out which learners ended with the run's final model, for the summary of ``diloco run``.

Each learner leaves a `SavedModel` record with the global step of its weights and the folders in
which its trainer saved them. After the run, this module compares each record with the last round.
It marks the folders that hold any other model as not final, and tells the user where the final
model is. A learner cannot decide this itself, because the run may go on after it has left.
"""

from dataclasses import replace
from pathlib import Path

from decoupled_diloco import presence
from decoupled_diloco.telemetry.records import Round
from diloco_fleet.run_files import RunFiles
from learner_client.services.saved_model import EXPORT_ADVICE, RECORD_SUFFIX, Finality, SavedModel


def name_final_model(files: RunFiles, last: Round) -> list[str]:
    """Updates the folders' marks now that the last round is known, and returns the summary."""
    records = map(SavedModel.read, sorted(files.metrics.glob(f"*{RECORD_SUFFIX}")))
    models = [_settled(x, last) for x in records if x is not None]
    # A folder that several learners have written to holds the model of the last one.
    writes = ((at, folder, x) for x in models for folder, at in x.folders.items())
    owners = {folder: x for _, folder, x in sorted(writes, key=lambda write: write[0])}
    final: list[str] = []
    others: list[str] = []
    for folder, model in sorted(owners.items()):
        if presence.is_dir(path := Path(folder)):
            model.mark(path)
            shown = str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
            if model.finality is Finality.FINAL:
                final.append(shown)
            else:
                others.append(f"{shown} ({_shortfall(model)}; see {model.name_mark(path)})")
    for model in (x for x in models if not x.folders):
        if model.finality is Finality.FINAL:
            final.append(f"that of {model.learner_id}")
        else:
            others.append(f"that of {model.learner_id} ({_shortfall(model)})")
    # Scripts that all end alike, and name no folder, leave nothing to choose.
    if not owners and (not others or all(x.finality is Finality.OWN for x in models)):
        return []
    where = ", ".join(final) or f"no command has saved it; {EXPORT_ADVICE}"
    lines = [f"final model (global step {last.global_step}): {where}"]
    return lines + [f"not final: {text}" for text in others]


def _settled(model: SavedModel, last: Round) -> SavedModel:
    if model.finality not in (Finality.FINAL, Finality.OPEN):
        return model
    is_last = model.global_step == last.global_step and last.term in (0, model.term)
    return replace(model, finality=Finality.FINAL if is_last else Finality.BEHIND)


def _shortfall(model: SavedModel) -> str:
    if model.finality is Finality.OWN:
        return "the learner's own weights"
    return f"global step {model.global_step}"
