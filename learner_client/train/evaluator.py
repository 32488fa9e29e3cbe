"""The evaluator, which measures a run's published model and exports it at the end."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
from collections.abc import AsyncGenerator

from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, DilocoError, Reason
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.storage import objects
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.urls import Url
from learner_client.config.settings import EvaluatorSettings
from learner_client.core.leadership import Move
from learner_client.model.parameters import ModuleParameters
from learner_client.model.vector_file import values_of
from learner_client.published.export import upload_model
from learner_client.sync.observer import Observer, Published
from learner_client.train.device import resolve_device
from learner_client.train.evaluate import EvaluationResult, evaluate
from learner_client.train.export import export_trained
from learner_client.train.exporter import run_exporter
from learner_client.train.setup import Setup, setup_of
from learner_client.train.stopping import StopRequest
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.run_info import wait_for_settings

logger = logging.getLogger(__name__)

_JOIN_TIMEOUT_S = 300.0
_CPU_BUDGET = 10**12
"""Parameters times tokens of one evaluation: about a minute of one core.

A longer one would delay the export beyond the time that ``diloco run`` waits for it.
"""


class Evaluator:
    """Measures the published copy of one run.

    Args:
        setup: the run.
        settings: settings of this process.
        metrics: receives one line per evaluation.
    """

    def __init__(self, setup: Setup, settings: EvaluatorSettings, metrics: Journal) -> None:
        self._setup = setup
        self._settings = settings
        self._metrics = metrics
        self._model = setup.build_model().to(resolve_device(settings.device))
        self._parameters = ModuleParameters(self._model)
        run = self.run = setup.run
        self.layout: Layout = layout_in(run, self._parameters.tensors)
        self._max_tokens = settings.max_tokens
        on_cpu = resolve_device(settings.device).type == "cpu"
        if (
            setup.trainer.architecture
            and on_cpu
            and self._max_tokens == EvaluatorSettings().max_tokens
        ):
            self._max_tokens = min(self._max_tokens, _CPU_BUDGET // self.layout.num_parameters)
        self._measured: int | None = None
        self._first: EvaluationResult | None = None
        self._last: EvaluationResult | None = None

    def due(self, published: Published) -> bool:
        """Whether to evaluate this copy: the first, one every N global steps, and the last."""
        if self._measured is None or self.complete(published):
            return True
        return published.global_step >= self._measured + self._settings.every

    def complete(self, published: Published) -> bool:
        """Whether this is the copy at the end of the run."""
        total = self._setup.run.total_global_steps
        return published.is_final or 0 < total <= published.global_step

    def measure(self, published: Published) -> EvaluationResult:
        """Evaluates a published copy on held-out data."""
        for fragment, vector in zip(self.layout.fragments, published.vectors, strict=True):
            self._parameters.write_fragment(fragment, values_of(vector))
        result = self._evaluate()
        self._measured = published.global_step
        self._first = self._first or result
        self._last = result
        self._record(published.global_step, result)
        return result

    def measure_seed(self, *, known: bool) -> None:
        """Evaluates the initial model, for an evaluator that connected after global step 0.

        The model is still as built, and every process of a run builds the same one.

        Args:
            known: True if an earlier evaluator process has already recorded the result.
        """
        assert self._measured is None, "the model is as it was built"
        self._first = self._evaluate()
        if not known:
            self._record(0, self._first)

    def _evaluate(self) -> EvaluationResult:
        return evaluate(
            self._model,
            self._setup.corpus.held_out,
            sequence_length=self._setup.trainer.sequence_length,
            max_tokens=self._max_tokens,
        )

    def _record(self, global_step: int, result: EvaluationResult) -> None:
        self._metrics.write(
            "evaluation",
            global_step=global_step,
            loss=result.loss,
            num_tokens=result.num_tokens,
            **({} if result.accuracy is None else {"accuracy": result.accuracy}),
        )
        what = "text" if result.accuracy is None else f"images, accuracy {result.accuracy:.1%}"
        logger.info(
            "global step %d: %.4f nats per token on held-out %s", global_step, result.loss, what
        )

    def moved(self, move: Move) -> None:
        """Records a switch to another synchronizer."""
        self._metrics.write("moved", **dataclasses.asdict(move))

    def export(self, published: Published) -> None:
        """Measures the last copy, if that was not done, and writes the model."""
        if self._measured != published.global_step:
            self.measure(published)
        assert self._first is not None, "measured"
        assert self._last is not None, "measured"
        folder = self._settings.run_dir / "model"
        export_trained(
            self._model,
            folder,
            tokenizer=self._setup.corpus.tokenizer(),
            metadata={
                "run_id": self._setup.run.run_id,
                "global_step": published.global_step,
                "evaluation_loss_before": self._first.loss,
                "evaluation_loss_after": self._last.loss,
                "corpus_hash": self._setup.corpus.info.hash,
            },
        )
        self._metrics.write("export", global_step=published.global_step, folder=str(folder))
        logger.info("the model is in %s", folder)
        if isinstance(url := self._settings.upload_to, Url):
            upload_model(folder, url)
            logger.info("the model is also in %s", url)


async def _follow(observer: Observer, stop: StopRequest) -> AsyncGenerator[Published, None]:
    """Yields published copies until the process is asked to stop."""
    async with contextlib.aclosing(observer.follow()) as copies:
        while True:
            reading = asyncio.ensure_future(anext(copies))
            try:
                while not (await asyncio.wait({reading}, timeout=0.2))[0]:
                    if stop.is_set():
                        return
            finally:
                reading.cancel()
                await asyncio.wait({reading})  # a generator cannot be closed while it runs
            yield reading.result()


async def _run(
    evaluator: Evaluator, settings: EvaluatorSettings, stop: StopRequest, *, seed_known: bool
) -> int:
    stop.defer_exit()
    search = LeaderSearch(
        settings.address,
        name="evaluator",
        run_id=evaluator.run.run_id,
        security=settings.security(),
        on_move=evaluator.moved,
    )
    newest: Published | None = None
    observer = Observer(
        search, evaluator.layout, evaluator.run, name="evaluator", scratch=settings.run_dir
    )
    copies = _follow(observer, stop)
    try:
        async for published in copies:
            if newest is None and published.global_step > 0:
                await asyncio.to_thread(evaluator.measure_seed, known=seed_known)
            newest = published
            if evaluator.due(published):
                await asyncio.to_thread(evaluator.measure, published)
            if settings.once or evaluator.complete(published):
                await asyncio.to_thread(evaluator.export, published)
                return EXIT_OK
    finally:
        await copies.aclose()  # Otherwise loop shutdown closes nested streams in any order.
        await search.transport.aclose()
    if newest is not None:
        evaluator.export(newest)
    return EXIT_TERMINATED


def run_evaluator(settings: EvaluatorSettings, stop: StopRequest) -> int:
    """Runs the evaluator until the run is complete, or until it is asked to stop.

    In both cases it exports the newest published copy. With ``once``, it exports the first copy
    that it receives. A user's own model is exported without evaluation. Returns the exit code.

    Raises:
        DilocoError: watching or exporting failed.
    """
    if isinstance(settings.upload_to, Url):
        objects.check_writable(settings.upload_to)
    # A one-off export may run beside the evaluator, and each journal needs a single writer.
    name = "export" if settings.once else "evaluator"
    path = settings.run_dir / "metrics" / f"{name}.jsonl"
    seed_known = path.exists() and '"kind": "evaluation"' in path.read_text(errors="replace")
    metrics = Journal(path)
    try:
        metrics.write("start", pid=os.getpid())
        run = wait_for_settings(
            settings.address, timeout_s=_JOIN_TIMEOUT_S, security=settings.security()
        )
        if run.trainer_json:
            evaluator = Evaluator(setup_of(run, settings.run_dir / "data"), settings, metrics)
            try:
                return asyncio.run(_run(evaluator, settings, stop, seed_known=seed_known))
            except DilocoError as error:
                is_refused = error.reason in {Reason.MALFORMED, Reason.LAYOUT_MISMATCH}
                if not is_refused or not asyncio.run(_holds_other_model(evaluator, settings)):
                    raise
        return run_exporter(settings, stop, metrics)
    finally:
        metrics.close()


async def _holds_other_model(evaluator: Evaluator, settings: EvaluatorSettings) -> bool:
    """Whether a user's script has seeded a run that was prepared for the shipped trainer."""
    search = LeaderSearch(settings.address, name="evaluator", security=settings.security())
    try:
        return (await search.find()).layout_fingerprint not in {"", evaluator.layout.fingerprint}
    finally:
        await search.transport.aclose()
