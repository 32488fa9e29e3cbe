"""Finds what the shipped trainer needs to replay a tape: its settings and its corpus."""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from diloco_fleet.replay.script import Follow, Merge, Script
from diloco_fleet.replay.stats import platform_text
from diloco_fleet.run_files import RunFiles
from learner_client.model.devices import this_platform
from learner_client.train.corpus import INFO_FILE
from learner_client.train.prepared import write_corpus_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup, setup_of
from synchronizer_server.tape.reader import Tape


def setup_for(
    tape: Tape, script: Script, chosen: Mapping[str, object], data: Sequence[str], scratch: Path
) -> Setup:
    """Returns the shipped trainer's setup for the run on a tape.

    Args:
        tape: the tape.
        script: its script.
        chosen: settings of the trainer by name, for a synthetic tape.
        data: a corpus folder, a run directory, or text sources. If empty, the corpus of the tape's
            run directory is used, or else the default corpus.
        scratch: an empty folder for a corpus that has to be written.

    Raises:
        UsageError: NOT_REPLAYABLE if a custom training loop was used; CONFIG_CONFLICT; any error
            from the settings or the corpus.
    """
    run = tape.settings
    if not script.synthetic:
        _check_shipped(script, run.trainer_json)
        if chosen:
            flags = ", ".join(f"--{name.replace('_', '-')}" for name in chosen)
            raise conflict(
                f"a recorded run takes {flags} from its tape; remove that from the command"
            )
    if run.trainer_json:
        values = dataclasses.asdict(TrainSettings.from_json(run.trainer_json))
    else:
        total = max((x.round.global_step for x in tape), default=0) or 1
        warmup = min(TrainSettings().warmup_steps, total // 10)
        values = {"total_global_steps": total, "warmup_steps": warmup}
    trainer = TrainSettings.from_mapping({**values, **chosen})
    locations = [location for x in map(Path, data) for location in (x, RunFiles(x).data)] or [
        RunFiles(x).data for x in tape.files[0].resolve().parents[:3] if not script.synthetic
    ]
    folder = next((x for x in locations if presence.is_file(x / INFO_FILE)), None)
    if folder is None:
        folder = scratch / "data"
        write_corpus_for(trainer, data, folder)
    try:
        return setup_of(dataclasses.replace(run, trainer_json=trainer.to_json()), folder)
    except DilocoError as error:
        if error.reason is not Reason.DATA_MISMATCH or folder in locations:
            raise
        raise UsageError(
            Reason.DATA_MISMATCH,
            f"run {run.run_id} did not train on {', '.join(data) or 'the default text'}; give its "
            "run directory, its corpus folder or its text with --data",
        ) from error


def _check_shipped(script: Script, trainer_json: str) -> None:
    follows = [x for x in script.actions if isinstance(x, Follow)]
    shipped = {x.process_id for x in follows if x.entry.HasField("trainer")}
    others = {x.process_id for x in follows} - shipped
    if others or not trainer_json:
        raise UsageError(
            Reason.NOT_REPLAYABLE,
            f"{min(others) if others else 'the run'} used a custom training loop, which is not "
            "on the tape; replay it from Python with your own trainer (docs/tapes.md)",
        )


def differences(script: Script, device: str) -> list[str]:
    """Lists recorded platforms and devices whose results may differ bitwise from ours."""
    entries = [x.entry for x in script.actions if isinstance(x, Follow)]
    platforms = [x.begin.platform for x in entries if x.HasField("begin")]
    terms = (x.term for x in script.actions if isinstance(x, Merge))
    platforms += [term.platform for term in terms if not term.logs_gradients]
    here = this_platform()
    found = {
        platform_text(x)
        for x in platforms
        if (x.torch_version, x.cpu_capability) != (here.torch_version, here.cpu_capability)
    }
    found |= {x.trainer.device for x in entries if x.HasField("trainer")} - {device}
    return [] if script.synthetic else sorted(found)
