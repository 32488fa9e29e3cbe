"""Muon and its kind are recognized in the forms in which scripts pass them."""

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

from learner_client.model.optimizers import uses_muon
from learner_client.train.optimizer import MuonWithAdamW


class NorMuon(SGD):
    pass


class Wrapper(SGD):
    def __init__(self, optimizer):
        self.optimizer = optimizer


def matrices(count, rows=2):
    return [nn.Parameter(torch.zeros(rows, 2)) for _ in range(count)]


def groups(key, many, few):
    return [{"params": matrices(2), key: many}, {"params": matrices(1, rows=99), key: few}]


CASES = {
    "no optimizer": (list, False),
    "AdamW": (lambda: [AdamW(matrices(2))], False),
    "beside a large table": (lambda: [NorMuon(matrices(2)), AdamW(matrices(1, rows=99))], True),
    "for a few matrices": (lambda: [NorMuon(matrices(1)), AdamW(matrices(2))], False),
    "beside norms": (lambda: [NorMuon(matrices(1)), AdamW(nn.LayerNorm(2).parameters())], True),
    "wrapped": (lambda: [Wrapper(NorMuon(matrices(2)))], True),
    "use_muon": (lambda: [MuonWithAdamW(groups("use_muon", many=True, few=False), {})], True),
    "not use_muon": (lambda: [MuonWithAdamW(groups("use_muon", many=False, few=True), {})], False),
    "algorithm": (lambda: [SGD(groups("algorithm", "dion", "lion"))], True),
    "another algorithm": (lambda: [NorMuon(groups("algorithm", "adamw", "muon"))], False),
}


@pytest.mark.parametrize("name", CASES)
def test_muon_counts_if_it_trains_most_matrices(name):
    build, expected = CASES[name]
    assert uses_muon(build()) == expected


def test_pytorchs_muon_is_recognized():
    assert uses_muon([torch.optim.Muon(matrices(2))])
