"""Vectors that hand-made learners push."""

import torch


def vector_for(fragment: int, num_elements: int, seed: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 * seed + fragment)
    return torch.randn(num_elements, generator=generator)
