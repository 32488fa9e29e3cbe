"""The mixture of experts against a plain reference, and Muon against PyTorch's own."""

import json

import pytest
import torch

from decoupled_diloco.config.tables import from_table
from decoupled_diloco.errors import UsageError
from decoupled_diloco.layout import Role, Strategy, build_layout
from learner_client.model.inner_state import OptimizerState, decode_state, encode_state
from learner_client.model.parameters import ModuleParameters
from learner_client.train.export import export_model, load_model
from learner_client.train.model import build_model, token_loss
from learner_client.train.model_config import ModelConfig
from learner_client.train.optimizer import build_optimizer, inner_step
from learner_client.train.settings import TrainSettings
from learner_client.train.tokenizer import ByteTokenizer
from tests.support.learner.presets import preset_config

CONFIG = preset_config("moe-micro", vocab_size=256, sequence_length=8)
TOKENS = torch.randint(256, (4, 9), generator=torch.Generator().manual_seed(0))
BATCH = TOKENS[:, :-1], TOKENS[:, 1:]
MUON = TrainSettings(inner_optimizer="muon", gradient_clip=0.0, load_balancing_weight=0.0)


@pytest.fixture
def layer():
    return build_model(CONFIG, 0).model.layers[0].block_sparse_moe


def trained(settings, steps):
    model = build_model(CONFIG, 0)
    optimizer = build_optimizer(model, settings)
    losses = [inner_step(model, optimizer, BATCH, 0.01, settings)[0] for _ in range(steps)]
    return model, optimizer, losses


def test_values_and_gradients_are_those_of_routing_token_by_token(layer):
    def plainly(token):
        scores, chosen = layer.gate(token).topk(2)
        pairs = zip(scores.softmax(0), chosen, strict=True)
        return sum(weight * layer.experts[index](token) for weight, index in pairs)

    x = torch.randn(3, 7, 32, generator=torch.Generator().manual_seed(0), requires_grad=True)
    both = layer(x), torch.stack([plainly(token) for token in x.flatten(0, 1)]).view_as(x)
    torch.testing.assert_close(*both)
    leaves = [x, *layer.parameters()]
    torch.testing.assert_close(*(torch.autograd.grad(y.square().mean(), leaves) for y in both))


@pytest.mark.parametrize(("second", "loss"), [((2, 3), 1.0), ((0, 2), 1.5), ((0, 1), 2.0)])
def test_the_balance_loss_grows_with_the_imbalance_and_idle_experts_have_gradients(
    layer, second, loss
):
    layer.gate.weight.data = 30.0 * torch.eye(4, 32)
    x, losses = torch.zeros(1, 2, 32), []
    x[0, 0, [0, 1]] = x[0, 1, list(second)] = 1.0
    layer(x, losses).sum().backward()
    assert [x.item() for x in losses] == [pytest.approx(loss)]
    assert all(x.grad is not None for x in layer.parameters())


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_the_balance_loss_is_trained_on_and_not_reported(precision):
    first, imbalance = [], []
    for weight in (0.0, 1.0):
        model, _, losses = trained(
            TrainSettings(load_balancing_weight=weight, precision=precision), 10
        )
        model(BATCH[0], found := [])
        first.append(losses[0])
        imbalance.append(sum(found).item())
    assert first[0] == first[1]
    assert imbalance[1] < imbalance[0]


@pytest.mark.parametrize("k", [0, 1, 5, "2"])
def test_a_routing_that_cannot_learn_is_refused(k):
    with pytest.raises(UsageError, match="experts_per_token"):
        from_table(ModelConfig, CONFIG.to_mapping() | {"experts_per_token": k}, "config.json")


def test_experts_give_fragments_of_even_size():
    model = build_model(preset_config("moe-tiny", vocab_size=256, sequence_length=8), 0)
    tensors = ModuleParameters(model).tensors
    layout = build_layout(tensors, strategy=Strategy.BALANCED, num_fragments=24, overlap=2)
    sizes = [x.num_elements for x in layout.fragments if x.role is Role.BODY]
    assert max(sizes) < 1.2 * sum(sizes) / 23


def test_experts_are_exported_as_mixtral(tmp_path):
    model = build_model(CONFIG, 0)
    export_model(model, tmp_path, tokenizer=ByteTokenizer(), metadata={})
    assert torch.equal(load_model(tmp_path).model(BATCH[0]), model(BATCH[0]))
    config = json.loads((tmp_path / "config.json").read_text())
    assert (config["model_type"], config["num_local_experts"]) == ("mixtral", 4)
    assert "model.layers.1.block_sparse_moe.experts.3.w2.weight" in model.state_dict()


def test_muon_is_pytorchs_with_adamw_for_embedding_routers_and_norms():
    plain = build_model(CONFIG, 0)

    def named(*words):
        return [x for name, x in plain.named_parameters() if any(w in name for w in words)]

    adam = {"lr": 0.01, "betas": (0.9, 0.95), "fused": True}
    optimizers = (
        torch.optim.Muon(named("self_attn", "experts"), lr=0.01, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(named("embed", ".gate."), weight_decay=0.1, **adam),
        torch.optim.AdamW(named("norm"), weight_decay=0.0, **adam),
    )
    for _ in range(3):
        plain.zero_grad()
        token_loss(plain, *BATCH).backward()
        for optimizer in optimizers:
            optimizer.step()
    assert all(map(torch.equal, trained(MUON, 3)[0].parameters(), plain.parameters()))


def test_a_peer_resumes_from_muons_state_bit_for_bit():
    donor, peer = trained(MUON, 2)[:2], trained(MUON, 0)[:2]
    peer[0].load_state_dict(donor[0].state_dict())
    OptimizerState(*peer).restore(decode_state(encode_state(OptimizerState(*donor).capture())))
    for each in (donor, peer):
        inner_step(*each, BATCH, 0.01, MUON)
    assert all(map(torch.equal, donor[0].parameters(), peer[0].parameters()))
