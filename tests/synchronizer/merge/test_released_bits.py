"""The built-in optimizers give the states and log entries that release 0.3.0 gave."""

import numpy as np
import pytest

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.outer.optimizers.isoloco import Isoloco
from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of, encode_checkpoint
from decoupled_diloco.storage.store_format import LOG_FORMAT, seal, unseal
from decoupled_diloco.values.versions import Version
from diloco_fleet.compat.plain_flattening import flatten_tile
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from tests.support.run_settings import paper_settings

RELEASED = {
    "nesterov": "bc6a3e10b3e6feaee8c0889d3efcbdac",
    "sgd": "9eb25cd61a7bb93c0d333b76d6b51cf3",
    "heloco": "fea0aae6b66ebb6f939da4ccc89ceae2",
    "isoloco": "feef5bf94a5bb0ce994e8bb5abff4d15",
    "cgad": "5980f8cca762a927291ee2951a7119bd",
}


def vector(seed):
    return ((np.arange(1200) * (seed + 3) * 7919 % 1009 - 504) / 4096).astype(np.float32)


def as_released(header):
    """Returns the header in the form up to release 0.8.0, which had a key of its own for CGAD."""
    facts = unseal(header, (LOG_FORMAT,))
    if facts.pop("rule", None) == "cgad":
        facts["adam"] = facts.pop("numbers")
        return seal(facts)
    return header


def checksum_of_files(name):
    """Merges three damped rounds with stale pushes, and takes each step again from its entry."""
    run = paper_settings(
        outer_optimizer=name, outer_learning_rate=0.125, outer_momentum=0.5, outer_tile=8,
        codec_down="int4", num_fragments=2, overlap=1, strategy="balanced",
    )  # fmt: skip
    tensors = [TensorSpec(name=x, shape=(20, 30), dtype="float32") for x in "abcd"]
    merger, state, files = (
        Merger(layout_in(run, tensors), run, 1),
        FragmentState.seeded(vector(0)),
        [],
    )
    for step in (1, 3, 5):
        for age in range(3):
            push = ValidatedGradient(vector(step + 7 * age))
            merger.add(step, 1, push, 1.5 + age, momentum=state.momentum, age=age)
        base, gradient = Version(1, step - 1, state.digest()), merger.take_sum(step, 0.75)
        entry = merger.merge(step, 1, base, state, gradient=gradient).entry
        files += [as_released(entry.header()), entry.step.gradient]
        state = LogEntry.parse(*files[-2:]).apply(state)
    return checksum_of([*files, *encode_checkpoint(state, "run", 1, entry.result)])


@pytest.mark.parametrize("name", RELEASED)
def test_log_entries_and_checkpoint_are_the_released_bytes(name, monkeypatch):
    """The last bits of BLAS depend on the processor, so the release's product stands in for it."""
    monkeypatch.setattr(Isoloco, "flatten", staticmethod(flatten_tile))
    assert checksum_of_files(name) == RELEASED[name]
