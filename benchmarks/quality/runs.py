"""One run of `make quality`: what decides it, what it costs, how it is trained and kept."""

import hashlib
import json
import math
import os
import random
import tempfile
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.harness.churned_fleet import run_fleet
from benchmarks.harness.released import ROOT
from benchmarks.paper.long_training import train_long
from benchmarks.paper.training import (
    MILLION,
    ONE_LAYER,
    SEQUENCE_LENGTH,
    UNTIED_MILLION,
    UNTIED_SMALL,
    WIDE,
    Trained,
    Trial,
    Weights,
    merging_of,
    settings_for,
    train,
    train_data_parallel,
    train_workload,
)
from benchmarks.quality import narrow_tasks, scripts
from decoupled_diloco.config.spellings import TIME
from decoupled_diloco.files import write_file
from decoupled_diloco.recipes import CLASSIC
from diloco_fleet.report.records import read_metrics
from diloco_fleet.run_files import SYNCHRONIZER, RunFiles
from learner_client.train.corpus import Corpus, open_corpus
from learner_client.train.evaluate import evaluate
from learner_client.train.export import load_model

DENSE = "micro"
MOE = "moe-micro"
VISION = "vit-micro"
FINE_TUNED: Final = "fine-tuned"
"""`ONE_LAYER`, which begins with the weights of `_pre_trained` on every seed."""
SMALL, EXPERTS = "small-dense", "small-experts"
"""`DENSE` and `MOE` on the pinned text."""
SGD, LORA, MLP, CONVNET, DISTILGPT2 = "sgd", "lora", "text-mlp", "convnet", "distilgpt2"
"""See `scripts`."""
NARROW_TASKS: Final = {
    "classifier": narrow_tasks.classifier,
    "subspace": narrow_tasks.subspace,
    "sparse-tables": narrow_tasks.sparse_tables,
    "state-space": narrow_tasks.state_space,
    "smooth-regression": narrow_tasks.smooth_regression,
}
_TRIAL_MODELS: Final = {
    FINE_TUNED: ONE_LAYER,
    LORA: ONE_LAYER,
    SMALL: DENSE,
    SGD: DENSE,
    EXPERTS: MOE,
}
H: Final = 12
KILL_EVERY: Final = 25 * H
"""Global steps between two kills, in the mean."""
DOWN_FOR: Final = 6 * H
"""Steps that a simulated crash costs a learner. Real kills cost four learners as much, 6 %."""
FAILURES: Final = {
    "chips": 1.2e6,
    "mtbi": TIME["y"],
    "slice_chips": 9375,
    "crash_every": 2 * TIME["h"],
}
"""The worst cell of the paper's Table 2, made a little worse.

Each of eight islands has 16 slices instead of 37, so it shrinks further. Whole learners crash too.
"""
LONG_MODELS: Final = (UNTIED_MILLION, UNTIED_SMALL)
"""Their runs go through `train_long`."""
CHECKPOINTS = ROOT / "artifacts/quality-checkpoints"

_STEP_S: Final = {
    DENSE: (4e-3, 10e-6),
    MOE: (7e-3, 12e-6),
    VISION: (4e-3, 7e-6),
    EXPERTS: (7e-3, 12e-6),
    SGD: (4e-3, 10e-6),
    LORA: (4e-3, 20e-6),
    MLP: (1e-3, 1e-6),
    CONVNET: (2e-3, 5e-6),
    DISTILGPT2: (6e-2, 8e-4),
    **dict.fromkeys(NARROW_TASKS, (2e-3, 1e-6)),
    "classifier": (1e-2, 5e-5),
}
"""Processor time of an inner step, and of each of its tokens, at a `slowness_here` of 1."""
_FUSED_STEP_S: Final = {
    DENSE: (1e-4, 3e-6),
    SMALL: (1e-4, 3e-6),
    WIDE: (1e-3, 30e-6),
    ONE_LAYER: (4e-4, 12e-6),
    FINE_TUNED: (4e-4, 12e-6),
    MILLION: (2e-3, 70e-6),
    UNTIED_SMALL: (3e-4, 8e-6),
    UNTIED_MILLION: (2e-3, 20e-6),
}
"""The same for `FusedTrainee`. The last model trains in bf16, and this is its time with AMX."""
_MUON_S: Final = {UNTIED_SMALL: 1.5e-3, UNTIED_MILLION: 8e-3}
"""What Muon adds to an inner step, where that matters."""
_REPLAYED_ROUND_S, _REAL_ROUND_S, _START_S = 0.7e-3, 7e-3, 4.0
"""The same per learner and round, and for the start of a process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Everything that decides a run, but for data and code; see `Trial`.

    Attributes:
        learners: M; 0 is data-parallel.
        churn: real processes of which learners are killed, in place of a replayed tape.
        crashes: learners of the simulated fleet die as often, and recover from their peers.
        failures: the simulated fleet has `FAILURES`.
        stale: updates reach learner i later by i times H steps, so its pushes have the age i.
        halves_residual: the synchronizer adds only half of an update's rounding error to the next.
        changes: settings of the run by name, sorted.
        inner: settings of the trainer by name, sorted.
    """

    model: str
    steps: int
    batch: int
    learning_rate: float = 0.0
    learners: int = 0
    churn: bool = False
    crashes: bool = False
    failures: bool = False
    stale: bool = False
    outer_decay: bool = False
    momentum_reset: bool = False
    sites: int = 0
    halves_residual: bool = False
    band: int = 0
    changes: tuple[tuple[str, object], ...] = ()
    inner: tuple[tuple[str, object], ...] = ()
    seed: int = 0

    def __str__(self) -> str:
        return " ".join(f"{name}={value}" for name, value in asdict(self).items() if value)

    def trial(self) -> Trial:
        """The same in the terms of the paper's experiments."""
        usual = {"num_learners": self.learners or 1, "sync_interval": H, "num_fragments": H}
        changes = dict(self.changes)
        merging = merging_of(str(changes.get("recipe", CLASSIC)))
        trial = Trial(
            model=_TRIAL_MODELS.get(self.model, self.model),
            steps=self.steps,
            batch=self.batch,
            learning_rate=self.learning_rate,
            inner=self.inner,
            is_fused=self.is_fused,
            data_parallel=not self.learners,
            outer_decay=self.outer_decay,
            momentum_reset=self.momentum_reset,
            sites=self.sites,
            residual_decay=0.5 if self.halves_residual else 1.0,
            band=self.band,
            seed=self.seed,
        ).with_run(**usual | merging | changes)
        if self.crashes:
            every, down = (x * trial.fleet.step for x in (self.learners * KILL_EVERY, DOWN_FOR))
            trial = trial.with_fleet(crash_every=every, restart=down)
        if self.failures:
            trial = trial.with_fleet(**FAILURES)
        return replace(trial, lag_s=self.stale * H * trial.fleet.step)

    @property
    def is_fused(self) -> bool:
        """Whether `FusedTrainee` can take its inner steps."""
        return self.model in _FUSED_STEP_S and not (self.churn or self.momentum_reset)

    @property
    def can_pause(self) -> bool:
        """Whether it keeps a checkpoint, from which a later call continues."""
        return self.model in LONG_MODELS

    def checkpoint(self, corpus: Corpus) -> Path:
        """Returns the file of its checkpoint on this text."""
        name = hashlib.sha256(f"{self} {corpus.info.hash}".encode()).hexdigest()[:16]
        return CHECKPOINTS / f"{name}.safetensors"

    @property
    def targets_per_step(self) -> int:
        """Tokens, or images, of all learners together."""
        return self.batch // SEQUENCE_LENGTH if self.model == VISION else self.batch

    @property
    def num_kills(self) -> int:
        """Under churn."""
        return max(self.steps // KILL_EVERY, 1)

    @property
    def step_s(self) -> float:
        """Estimated processor time of one step of all learners."""
        fixed, per_token = (_FUSED_STEP_S if self.is_fused else _STEP_S)[self.model]
        if ("inner_optimizer", "muon") in self.inner:
            fixed += _MUON_S.get(self.model, 0.0)
        merging = self.learners * (_REAL_ROUND_S if self.churn else _REPLAYED_ROUND_S)
        return max(self.learners, 1) * fixed + self.batch * per_token + merging

    @property
    def cost_s(self) -> float:
        """Estimated processor time of the run."""
        starts = self.learners + 3 + self.num_kills if self.churn else 0
        return self.steps * self.step_s + starts * _START_S


def slowness_here(text: Corpus) -> float:
    """How many times as long as estimated a short run takes: machines differ twofold and more."""
    # This model takes its steps in torch, like the real fleets whose pace depends on the result.
    run = Run(model=MOE, steps=10 * H, batch=1024, learning_rate=0.01, learners=4)
    return train(run.trial(), text).cpu_s / run.cost_s


@cache
def _pre_trained(data: Path) -> Weights:
    run = Run(model=ONE_LAYER, steps=2400, batch=512, learning_rate=0.00177)
    return train_data_parallel(run.trial(), open_corpus(data))[0].state_dict()


@cache
def _script(model: str, data: Path) -> scripts.Script:
    if model in NARROW_TASKS:
        return NARROW_TASKS[model]()
    trial = Run(model=model, steps=100, batch=512, learning_rate=0.01).trial()
    if model == SGD:
        return scripts.transformer_with_sgd(data, trial)
    if model == LORA:
        return scripts.transformer_with_lora(data, trial, _pre_trained(data.with_name(ONE_LAYER)))
    if model == CONVNET:
        return scripts.convnet()
    return scripts.text_mlp(data) if model == MLP else scripts.distilgpt2(data)


def perform(run: Run, data: Path, slowness: float = 1.0, deadline: float = math.inf) -> Trained:
    """Trains a run on the corpus in the folder ``data``; churn is paced by `slowness_here`.

    `FINE_TUNED` and `LORA` are pre-trained on the corpus beside theirs that is named `ONE_LAYER`.
    A run that `can_pause` does so after the ``deadline``; see `train_long`.
    """
    if run.model in {SGD, LORA, MLP, CONVNET, DISTILGPT2, *NARROW_TASKS}:
        return train_workload(run.trial(), _script(run.model, data))
    corpus = open_corpus(data)
    if run.can_pause:
        return train_long(run.trial(), corpus, run.checkpoint(corpus), deadline)
    if run.model == FINE_TUNED:
        return train(run.trial(), corpus, _pre_trained(data.with_name(ONE_LAYER)))
    if not run.churn:
        return train(run.trial(), corpus)
    with tempfile.TemporaryDirectory(prefix="quality-") as folder:
        return _under_churn(run, corpus, RunFiles(Path(folder)), slowness * run.step_s)


def _under_churn(run: Run, corpus: Corpus, files: RunFiles, pace: float) -> Trained:
    trial = run.trial()
    began = sum(os.times()[:4])
    files.data.symlink_to(corpus.folder.resolve())
    settings = {
        "run": asdict(trial.run) | {"total_global_steps": run.steps},
        "trainer": asdict(settings_for(trial, run.steps)),
        "fleet": {
            "pace": pace,  # one core trains; the other is for restarts
            "device": "cpu",
            "tape": "off",
            "evaluate_every": run.steps,
            "restart_wait_s": 1.0,
            "max_restarts": run.steps,
        },
    }
    kills = random.Random(run.seed).sample(range(H, run.steps * 9 // 10), run.num_kills)
    run_fleet(files, settings, kills, run.seed)
    report = json.loads((files.root / "report.json").read_text(encoding="utf-8"))
    model = load_model(files.model).model
    result = evaluate(model, corpus.held_out, sequence_length=SEQUENCE_LENGTH, batch_size=64)
    return Trained(
        loss=result.loss,
        accuracy=result.accuracy,
        num_tokens=report["tokens"],
        cpu_s=sum(os.times()[:4]) - began,
        goodput=report["goodput"],
        participation=report["participation"],
        measured_h=report["measured_h"],
        merges=report["rounds"] / trial.run.num_fragments,
        num_recoveries=len(read_metrics(files.metrics).marks_of(SYNCHRONIZER, "recovered")),
    )


class Ledger:
    """The finished runs, one a line in a file that is meant to be committed.

    Args:
        path: the file.
        hashes: of the corpus of each model that is to be trained.
    """

    def __init__(self, path: Path, hashes: dict[str, str]) -> None:
        self._path = path
        self._hashes = hashes
        self._lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        self.results: dict[Run, Trained] = {}
        self._on_other_data: dict[str, str] = {}
        for line in map(json.loads, self._lines):
            pairs = {x: tuple(map(tuple, line["run"].get(x, ()))) for x in ("changes", "inner")}
            run = Run(**line["run"] | pairs)
            if line["corpus"] != hashes.get(run.model):
                self._on_other_data[run.model] = line["made_with"]
            self.results[run] = Trained(**line["result"])

    def check_data(self, run: Run) -> None:
        """Raises ValueError if a new run would be compared with runs on other data."""
        if made_with := self._on_other_data.get(run.model):
            raise ValueError(
                f"{self._path} holds runs of {run.model} on other data, made with {made_with}; use "
                "those versions and the same --data, or begin anew with --results FOLDER"
            )

    def add(self, run: Run, result: Trained, made_with: str) -> None:
        """Keeps a run; the file is whole whenever this process dies."""
        line = {
            "run": asdict(run),
            "result": asdict(result),
            "corpus": self._hashes[run.model],
            "made_with": made_with,
        }
        self._lines.append(json.dumps(line))
        text = "\n".join(self._lines) + "\n"
        write_file(self._path, text)
        self.results[run] = result
