"""``strategy = auto`` cuts tensors only where whole ones give too large or too few fragments."""

import pytest

from decoupled_diloco.layout import Role, Strategy, layout_in
from decoupled_diloco.rpc.settings_proto import settings_from_proto, settings_to_proto
from decoupled_diloco.settings import RunSettings
from tests.support.layout_models import spec, transformer
from tests.support.run_settings import paper_settings


def distilgpt2():
    tensors = [
        spec("wte.weight", 50257, 768, role=Role.EMBEDDING, aliases=("lm_head.weight",)),
        spec("wpe.weight", 1024, 768, role=Role.EMBEDDING),
        spec("ln_f.weight", 768),
        spec("ln_f.bias", 768),
    ]
    layers = {
        "ln_1": (768,), "attn.c_attn": (768, 2304), "attn.c_proj": (768, 768),
        "ln_2": (768,), "mlp.c_fc": (768, 3072), "mlp.c_proj": (3072, 768),
    }  # fmt: skip
    for block in range(6):
        for name, shape in layers.items():
            tensors += [spec(f"h.{block}.{name}.weight", *shape)]
            tensors += [spec(f"h.{block}.{name}.bias", shape[-1])]
    return tensors


def matrices(count, *shape, role=Role.BODY):
    return [spec(f"{role}.{i}", *shape, role=role) for i in range(count)]


def test_distilgpt2_gets_fragments_of_nearly_equal_size():
    layout = layout_in(paper_settings(), distilgpt2())
    sizes = [x.num_elements for x in layout.fragments]
    assert (layout.num_parameters, len(sizes)) == (81_912_576, 24)
    assert max(sizes) < 1.1 * min(sizes)


@pytest.mark.parametrize(
    ("tensors", "expected"),
    [
        (transformer(), Strategy.BALANCED),
        (matrices(3, 1024, 1024), Strategy.BALANCED),
        (matrices(3, 1024, 1025), Strategy.SUB_TENSOR),
        (matrices(24, 2048, 2048), Strategy.BALANCED),
        (matrices(23, 2048, 2048), Strategy.SUB_TENSOR),
        (matrices(30, 1024, 1024) + matrices(2, 1024, 1024, role=Role.EMBEDDING), "sub-tensor"),
    ],
    ids=["small", "at the floor", "above the floor", "at the mean", "above the mean", "embeddings"],
)
def test_auto_gives_the_layout_of_the_strategy_that_it_chooses(tensors, expected):
    assert layout_in(paper_settings(), tensors) == layout_in(
        paper_settings(strategy=expected), tensors
    )


@pytest.mark.parametrize(
    ("tensors", "overlap", "strategy", "num_fragments"),
    [
        (matrices(5, 3000, 16, role=Role.EMBEDDING), 2, "sub-tensor", 12),
        (matrices(1, 16, 4), 1, "sub-tensor", 12),
        (matrices(2, 16, 4), 2, "sub-tensor", 12),
        (matrices(1, 1, 4), 2, "sub-tensor", 1),
        (matrices(2, 16, 4), 1, "balanced", 2),
        (matrices(2, 16, 4) + matrices(1, 16, 4, role=Role.EMBEDDING), 2, "balanced", 3),
    ],
)
def test_auto_cuts_a_small_model_only_if_the_overlap_needs_more_fragments(
    tensors, overlap, strategy, num_fragments
):
    layout = layout_in(RunSettings.from_recipe(overlap=overlap), tensors)
    assert (layout.strategy, layout.num_fragments) == (strategy, num_fragments)


@pytest.mark.parametrize("strategy", Strategy)
@pytest.mark.parametrize("tensors", [transformer(), distilgpt2()], ids=["small", "large"])
def test_an_earlier_layout_overrides_auto_but_no_other_setting(tensors, strategy):
    earlier = layout_in(paper_settings(strategy=strategy), tensors)
    assert layout_in(paper_settings(), tensors, earlier.fingerprint) == earlier
    given = layout_in(paper_settings(strategy="tensor"), tensors, earlier.fingerprint)
    assert given.strategy is Strategy.TENSOR


def test_auto_is_served_under_a_name_that_the_first_release_knows():
    message = settings_to_proto(paper_settings())
    assert message.strategy == "balanced"
    assert settings_from_proto(message).strategy == "auto"
