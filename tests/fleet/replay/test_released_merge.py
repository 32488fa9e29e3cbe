"""Tapes of release 0.1.0 replay with that release's arithmetic."""

import hashlib

import pytest

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState
from diloco_fleet.compat.torch_merge import Contribution, merge
from tests.support.kernels import portable
from tests.support.run_settings import paper_settings


@pytest.mark.parametrize(
    ("codec", "digest"), [("bf16", "cc529b94eb01c692"), ("int4", "4e57e3ceca0867e7")]
)
def test_averaged_rounds_give_the_bits_that_the_release_gave(codec, digest):
    """Weights and rate are powers of two, so a fused multiply-add changes nothing.

    RDA has no such test: the last bits of its norms depend on the processor.
    """
    shapes = [(37, 251), (1001,)]
    specs = [TensorSpec(name=f"w{i}", shape=x, dtype="float32") for i, x in enumerate(shapes)]
    [fragment] = build_layout(
        specs, strategy=Strategy.BALANCED, num_fragments=1, overlap=0
    ).fragments
    settings = paper_settings(merge="average", outer_learning_rate=0.5, outer_momentum=0.9)
    state = FragmentState.seeded(first := portable(fragment.num_elements, 0))
    for step in (1, 2, 3):
        bases = (None, None, first if step > 1 else None)
        contributions = [
            Contribution(portable(len(first), 10 * step + i), 2.0**i, base)
            for i, base in enumerate(bases)
        ]
        state = merge(fragment, settings, state, contributions, get_codec(codec))
    assert hashlib.sha256(b"".join(state.named().values())).hexdigest().startswith(digest)
