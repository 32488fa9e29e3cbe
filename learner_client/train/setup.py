"""Builds the corpus and model from a run's settings, for both learners and the evaluator."""

from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.errors import conflict
from decoupled_diloco.settings import RunSettings
from learner_client.train.corpus import Corpus, open_corpus
from learner_client.train.data import ShardedBatches
from learner_client.train.model import Model, build_model
from learner_client.train.model_config import Architecture, ModelConfig, model_for
from learner_client.train.settings import TrainSettings
from learner_client.train.tokens.cache import CACHE_MB


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """A run's settings as they are served, its corpus and its model's shape."""

    run: RunSettings
    trainer: TrainSettings
    corpus: Corpus
    config: ModelConfig | Architecture

    def build_model(self) -> Model:
        """Builds the model; the seed of the run gives every process the same one."""
        return build_model(self.config, self.trainer.seed)

    def batches(self, shard: int, position: int) -> ShardedBatches:
        """The batches of a shard from a position on; raises as `ShardedBatches`."""
        return ShardedBatches(
            self.corpus,
            shard=shard,
            num_shards=self.run.num_learners,
            batch_size=self.trainer.batch_size,
            sequence_length=self.trainer.sequence_length,
            seed=self.trainer.seed,
            position=position,
        )


def setup_of(run: RunSettings, data: Path, cache_mb: float = CACHE_MB) -> Setup:
    """Builds the setup from a run's settings. ``data`` is the corpus folder.

    Raises:
        UsageError: CONFIG_CONFLICT if the run is not for this trainer; DATA_MISSING or
            DATA_MISMATCH for the corpus.
    """
    if not run.trainer_json:
        raise conflict(
            f"run {run.run_id!r} serves no trainer settings: it is for a training loop of your "
            "own; start the synchronizer with --trainer-json-file for the shipped trainer"
        )
    trainer = TrainSettings.from_json(run.trainer_json)
    corpus = open_corpus(data, trainer.corpus_hash or None, cache_mb=cache_mb)
    config = model_for(trainer, corpus.info, data)
    return Setup(run=run, trainer=trainer, corpus=corpus, config=config)
