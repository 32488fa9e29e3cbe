"""Inputs and round trips for the tests of the codecs."""

import torch

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Floats


def gradient(num_elements: int, seed: int = 0) -> Floats:
    """Values spread like those of an outer gradient: they pack."""
    generator = torch.Generator().manual_seed(seed)
    return (torch.randn(num_elements, generator=generator) * 1e-3).numpy()


def through(name: str, vector: Floats) -> Floats:
    codec = get_codec(name)
    payload = codec.encode(vector)
    low, high = codec.payload_bounds(len(vector))
    assert low <= len(payload) <= high
    return codec.decode(bytes(payload), len(vector))
