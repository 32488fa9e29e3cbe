"""FSDP2 with tensor parallelism, a pipeline and a single process train one model on real text."""

from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from diloco_fleet.local.plan import free_ports
from learner_client import load_published
from tests.compatibility.versions import TODAY
from tests.support.fleet import text_script
from tests.support.fleet.view import read_lines

pytestmark = pytest.mark.release

GLOBAL_STEPS = 30
RANKS = {"tensor": 4, "pipeline": 2}


def test_all_three_contribute_to_every_round_and_end_with_the_same_weights(tmp_path, monkeypatch):
    [port] = free_ports(0)
    monkeypatch.setenv("DILOCO_ADDRESS", address := f"127.0.0.1:{port}")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("DILOCO_PACE", "0.2")  # or the single process would outweigh the islands
    with ExitStack() as stack:

        def start(name, *command):
            return stack.enter_context(TODAY.start(*command, log=tmp_path / f"{name}.log"))

        start(
            *("leader", "synchronizer_server.cli", "serve", "--address", address),
            *("--store", "store", "--journal", "journal.jsonl", "--push-floor-s", 30),
            *("--num-learners", 3, "--quorum", 3, "--total-global-steps", GLOBAL_STEPS),
            *("--num-fragments", 3, "--sync-interval", 6, "--strategy", "sub-tensor"),
            *("--recipe", "fast", "--outer-learning-rate", 1, "--outer-momentum", 0.3),
        )
        torchrun = "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"
        learners = [start("single", text_script.__name__, "single")] + [
            start(kind, *torchrun, "--nproc-per-node", count, "-m", text_script.__name__, kind)
            for kind, count in RANKS.items()
        ]
        assert not any("carries the bytes" in learner.finish() for learner in learners)
    rounds = [x for x in read_lines(tmp_path / "journal.jsonl") if x["kind"] == "round"]
    assert [set(x["contributors"]) for x in rounds] == [{"single", *RANKS}] * GLOBAL_STEPS
    model = text_script.Model()
    load_published(model, tmp_path / "store")
    published, names = model.state_dict(), set()
    for kind, count in (RANKS | {"single": 1}).items():
        for rank in range(count):
            own = load_file(tmp_path / f"{kind}-{rank}.safetensors")
            assert all(torch.equal(x, published[name]) for name, x in own.items())
            names |= {(kind, name) for name in own}
    assert len(names) == 3 * len(published)
    frequencies = torch.bincount(text_script.HELD_OUT[:, -1]) / len(text_script.HELD_OUT)
    assert text_script.held_out_loss(model) < 0.9 * torch.special.entr(frequencies).sum()
