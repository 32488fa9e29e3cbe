"""Without any option, the trainers of a fleet together do what their script would do alone."""

import contextlib
import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from learner_client.services.saved_model import MARK_FILE
from tests.support.fleet.harness import Fleet
from tests.support.tiers import for_release

SCRIPT = str(Path(__file__).with_name("divided_script.py"))


@pytest.mark.parametrize(
    "case",
    [
        "huggingface stream 1",
        *for_release("huggingface common 1", "lightning stream 1", "huggingface own 1"),
        *for_release("lightning own 1", "huggingface stream 2", "lightning common 2"),
        *for_release("huggingface common 2", "lightning common 1"),
    ],
)
def test_two_sites_share_the_scripts_passes_and_end_with_one_model(case, tmp_path):
    library, data, num_ranks = case.split()
    torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2") * (num_ranks == "2")
    command = sys.executable, *torchrun, SCRIPT, library, data, str(tmp_path)
    flags = "--learners=2", f"--integration={library}"
    with contextlib.closing(Fleet(tmp_path, *flags, "--", *command, settings="")) as fleet:
        assert fleet.wait() == 0, fleet.text()
        assert "RATES_DIFFER" not in fleet.text() or data == "own"
    batches, validated, final = (
        [json.loads(x) for x in (tmp_path / f"{kind}.jsonl").read_text().splitlines()]
        for kind in ("batches", "validated", "final")
    )
    expected = [*range(400 if data == "own" else 200)] * 2
    if data == "stream":
        expected = [i % 200 for i in range(75 * 4 * int(num_ranks))]
    assert Counter(x for *_, samples in batches for x in samples) == Counter(expected)
    assert len({site for site, *_ in batches}) == 2
    alone = [0.01 * (1 - i / len(batches)) for i in range(len(batches))]
    one_sync = 0.01 * 2 * 12 / (75 if data == "stream" else 100 / int(num_ranks))
    rates = sorted((rate for _, rate, _ in batches), reverse=True)
    assert rates == pytest.approx(alone, abs=one_sync)
    assert 0 < rates[-1] < one_sync
    assert [weights for _, weights in final] == [final[0][1]] * 2 * int(num_ranks)
    assert len({str(weights) for _, weights in validated}) == (
        3 if case.endswith("stream 2") else 2
    )
    assert not list(tmp_path.rglob(MARK_FILE))
