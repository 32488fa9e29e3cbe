"""A trainer with another vocabulary is refused, and one with other special tokens is not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import tokenizers
import transformers

from learner_client import DilocoError
from learner_client.data.vocabulary import tokenizer_fingerprint
from learner_client.integrations import huggingface
from tests.extras.trainers import QUIET, hf_trainer

pytestmark = QUIET


def tokenizer_of(letters, **special):
    model = tokenizers.models.WordLevel({x: i for i, x in enumerate(letters)}, unk_token="a")
    backend = tokenizers.Tokenizer(model)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **special)


def test_only_the_base_vocabulary_counts():
    ours = tokenizer_fingerprint(tokenizer_of("abc"))
    padded = tokenizer_of("abc", pad_token="<pad>", eos_token="c", chat_template="{{ messages }}")
    for same in (padded, SimpleNamespace(tokenizer=padded.backend_tokenizer)):
        assert tokenizer_fingerprint(same) == ours != {}
    assert tokenizer_fingerprint(tokenizer_of("acb")) not in (ours, {})
    assert tokenizer_fingerprint(None) == tokenizer_fingerprint(object()) == {}


def test_trainer_with_another_tokenizer_joins_only_if_it_drops_the_fingerprint(serve, tmp_path):
    run = serve(num_learners=1)

    def train(letters, **options):
        with huggingface.DilocoCallback(address=run.address, learner_id="a", **options) as diloco:
            trainer = hf_trainer(tmp_path, diloco, max_steps=1, save_strategy="no")
            trainer.callback_handler.processing_class = tokenizer_of(letters)
            return trainer.train().global_step

    assert train("abc") == 1
    with pytest.raises(DilocoError, match=r"^DATA_MISMATCH.*'tokenizer'"):
        train("acb", fingerprints={"code": "4f2a"})
    assert train("acb", fingerprints={"tokenizer": ""}) == 1
