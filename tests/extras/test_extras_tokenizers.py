"""A trainer with another vocabulary gets a warning, and one with other special tokens does not."""

from types import SimpleNamespace

import pytest
import tokenizers
import transformers

from learner_client import DilocoError
from learner_client.data.fingerprints import tokenizer_fingerprint
from learner_client.integrations import huggingface
from tests.extras.trainers import QUIET, hf_trainer

pytestmark = QUIET


def tokenizer_of(letters, **special):
    model = tokenizers.models.WordLevel({x: i for i, x in enumerate(letters)}, unk_token="a")
    backend = tokenizers.Tokenizer(model)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **special)


def test_base_vocabulary_and_added_tokens_have_a_digest_each():
    ours = tokenizer_fingerprint(tokenizer_of("abc"))
    padded = tokenizer_of("abc", pad_token="<pad>", eos_token="c", chat_template="{{ messages }}")
    for same in (padded, SimpleNamespace(tokenizer=padded.backend_tokenizer)):
        found = tokenizer_fingerprint(same)
        assert found.pop("detected_added_tokens")
        assert found == ours != {}
    orders = [tokenizer_of("abc") for _ in range(3)]
    for tokenizer, added in zip(orders, ("xy", "xy", "yx"), strict=True):
        tokenizer.add_tokens(list(added))
    first, same, other = map(tokenizer_fingerprint, orders)
    assert first == same != other
    assert tokenizer_fingerprint(tokenizer_of("acb")) not in (ours, {})
    assert tokenizer_fingerprint(None) == tokenizer_fingerprint(object()) == {}


def test_other_tokenizer_is_a_warning_and_only_a_stated_one_is_refused(serve, tmp_path):
    run = serve(num_learners=1)

    def train(letters, **options):
        with huggingface.DilocoCallback(address=run.address, learner_id="a", **options) as diloco:
            trainer = hf_trainer(tmp_path, diloco, max_steps=1, save_strategy="no")
            trainer.callback_handler.processing_class = tokenizer_of(letters)
            return trainer.train().global_step

    assert train("abc", fingerprints={"tokenizer": "abc"}) == 1
    assert train("acb") == 1
    assert [x.subject for x in run.operator.status().warnings if x.reason == "DATA_MISMATCH"] == [
        "a"
    ]
    with pytest.raises(DilocoError, match=r"^DATA_MISMATCH.*'tokenizer'"):
        train("acb", fingerprints={"tokenizer": "acb"})
