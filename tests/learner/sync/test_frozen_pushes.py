"""A push states the pieces that require no gradient and that the script has not changed."""

import contextlib

import pytest
import torch

from decoupled_diloco.layout import Piece
from learner_client.sync.carrier import OuterGradient, PushFormat
from tests.support.learner import frozen_cases as cases
from tests.support.learner.island_ranks import Job
from tests.support.learner.served_synchronizer import served


@pytest.mark.parametrize(
    ("start", "stop", "expected"), [(0, 400, [1, 3]), (0, 250, [1, 2, 3]), (250, 400, [1, 3])]
)
def test_a_range_vouches_for_the_pieces_that_it_finds_unchanged(start, stop, expected):
    pieces = [Piece(tensor=x, dim=0, start=0, stop=100, shape=(100,)) for x in "abcd"]
    is_trained = {name: name == "a" for name in "abc"}
    base, local = torch.ones(400), torch.ones(400)
    local[299] = 2
    wanted = PushFormat(codec="fp32")
    gradient = OuterGradient(base[start:stop], local[start:stop], None, wanted)
    assert gradient.frozen_pieces(pieces, is_trained, start) == expected


@pytest.mark.integration
def test_an_island_states_what_is_frozen_and_unchanged_on_all_ranks(tmp_path):
    job = Job(cases.__name__, tmp_path)
    with contextlib.closing(job), served(num_fragments=2, overlap=1) as server:
        service, stated = server.service, set()
        job.run(cases.step_with_frozen_layer, "fsdp", server.address)
        server.wait(lambda: "island" in service._down, 120)
        for p, fragment in enumerate(service.layout.fragments):
            server.do(lambda p=p: service.pull("island", 2 + p, p))
            server.wait(lambda p=p: len(service.pushes) > p, 120)
            stated |= {fragment.pieces[i].tensor for i in service.pushes[p].header.frozen_pieces}
        job.run(cases.leave)
    assert stated == {"2.weight"}
