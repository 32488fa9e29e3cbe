"""Runs and checkpoints of release 0.3.0 whose names have a wrapper's prefix still resume."""

import pytest
import torch
from safetensors.torch import load_file

from learner_client import load_published
from tests.compatibility import stored
from tests.compatibility.prepared_run import GLOBAL_STEPS, SETTINGS, prepare
from tests.compatibility.wrapped_loop import WRAPPERS, build
from tests.support.learner.published_kit import bits, exported

pytestmark = pytest.mark.release


@pytest.mark.parametrize("sources", ["0.3.0"], indirect=True)
@pytest.mark.parametrize("kind", WRAPPERS)
def test_a_run_with_prefixed_names_resumes_with_its_optimizer_state(sources, kind, tmp_path):
    settings = SETTINGS.replace(f"total_global_steps = {GLOBAL_STEPS}", "total_global_steps = 0")
    settings = settings.replace("num_learners = 2\nquorum = 2", "num_learners = 1\nquorum = 1")
    run = prepare(sources["released"], tmp_path, settings)
    last = None
    for version in ("released", "today", "today"):
        with stored.serving(sources[version], run) as (address, _):
            log = sources[version].run(
                "tests.compatibility.wrapped_loop", kind, address, folder=run
            )
        if last is not None:
            assert bits(load_file(run / "first.safetensors")) == last
            [notice] = log.splitlines()  # There is no warning.
            assert "has ended with weights of its own" in notice
        last = bits(load_file(run / "last.safetensors"))

    wrapper, prefix = WRAPPERS[kind]
    plain, wrapped = build(), build()
    assert load_published(plain, run / "store") == load_published(wrapper(wrapped), run / "store")
    assert bits(plain.state_dict()) == bits(wrapped.state_dict())
    assert not torch.equal(plain[2].running_mean, build()[2].running_mean)
    # The run keeps its names, also for the buffers that today's learner has sent.
    tensors = exported(run / "store", tmp_path / "export", "--names", "parameters")
    for name, values in bits(plain.state_dict()).items():
        assert name.startswith("1.") or tensors[f"{prefix}.{name}"] == values
