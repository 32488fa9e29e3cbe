"""A token budget counts the token ids of a trainer's batches, or is refused."""

import pytest
import torch

from learner_client import UsageError
from learner_client.integrations.tokens import choose_count, count_ids
from tests.support.learner.learner_kit import alone, make_model, make_settings

IDS = torch.ones(2, 5, dtype=torch.long)
MASK = torch.tensor([[1, 1, 1, 0, 0]] * 2)
IMAGES = torch.zeros(2, 3, 4, 4)


@pytest.mark.parametrize(
    ("batch", "num_tokens"),
    [
        (IDS, 10),
        ((IDS, IDS + 1), 10),
        ([IDS, torch.tensor([0, 1])], 10),
        ({"labels": IDS[:, :2], "input_ids": IDS}, 10),
        ({"input_ids": IDS, "attention_mask": MASK}, 6),
        ({"anchor_input_ids": IDS, "anchor_attention_mask": MASK, "other_input_ids": IDS}, 16),
        ({"web": {"input_ids": IDS}, "code": {"input_ids": IDS, "attention_mask": MASK}}, 16),
        ((IDS, IDS[:, :3]), None),
        ((IMAGES, IDS), None),
        (IDS.float(), None),
        (["a text"], None),
    ],
)
def test_token_ids_are_found_by_their_key_or_their_shape(batch, num_tokens):
    assert count_ids(batch) == num_tokens


def test_samples_stand_for_tokens_only_without_a_budget():
    with alone(make_model()) as learner:
        assert choose_count(learner, len)(IMAGES) == 2
    settings = make_settings(total_global_steps=0, total_tokens=100)
    refusal = pytest.raises(UsageError, match="count_tokens, or set DILOCO_TOKENS_PER_SAMPLE")
    with alone(make_model(), settings=settings) as learner, refusal:
        choose_count(learner, len)(IMAGES)
