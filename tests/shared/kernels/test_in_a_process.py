"""The kernels are compiled before they are needed, release the GIL, and survive a fork."""

import multiprocessing
import os
import subprocess
import sys
import threading
from functools import partial

import numpy as np
import pytest

from decoupled_diloco.kernels import Sum, backend, linalg, use_threads
from decoupled_diloco.outer.optimizers.isoloco_wide import flatten
from decoupled_diloco.values.versions import SLAB
from tests.support.kernels import FORMATS, blank, randn

SIZE = 2 * SLAB
NORM = (
    "import numpy; from decoupled_diloco.kernels import Sum; "
    "print(*Sum(numpy.float32([3, 4])).norms())"
)


def python(script: str, **variables: str) -> str:
    command = [sys.executable, "-c", script]
    return subprocess.check_output(command, env=os.environ | variables, text=True).strip()


def kernel(name: str):
    """Returns a call in which nothing but the compiled code could release the GIL."""
    vectors = np.zeros((6, SIZE), np.float32)
    at = [x.ctypes.data for x in vectors]
    coded = blank(FORMATS[1], SIZE)
    located = coded.locate(SIZE)
    loops = backend.load()
    step = 0.7, 0.9, 0.9, True, *at[:3], *located, *at[3:], *located, 0, SIZE
    call = {
        "combine": partial(Sum(vectors[0])._work(coded), 0, SIZE),
        "outer_step": partial(loops.outer_step, *step),
        "carry_over": partial(backend.carry_over, [tuple(vectors[:3])]),
        "copy": partial(backend.copy, *vectors[:2]),
        "BLAS": partial(linalg.multiply, *vectors[:2].reshape(2, 512, -1)[:, :, :512]),
    }[name]
    call.memory = vectors, coded
    return call


@pytest.mark.parametrize("name", ["combine", "outer_step", "carry_over", "copy", "BLAS"])
def test_another_thread_runs_beside_a_kernel(name):
    def work():
        for _ in range(10_000):
            call()
            if has_run:
                has_overlapped.set()
                return

    call = kernel(name)
    call()
    has_run = False
    has_overlapped = threading.Event()
    usual_s = sys.getswitchinterval()
    sys.setswitchinterval(1000)  # The interpreter then never takes the GIL from a thread.
    try:
        (thread := threading.Thread(target=work)).start()
        has_run = True
        thread.join()
    finally:
        sys.setswitchinterval(usual_s)
    assert has_overlapped.is_set()


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_fork_of_a_process_with_threads_computes_the_same():
    def compute() -> bytes:
        flatten(matrix := randn(SIZE + 600 * 8)[: 600 * 880].reshape(600, -1))
        return Sum(matrix.ravel()).write_to(np.empty(matrix.size, np.float32))

    use_threads(2)
    try:
        expected = compute()
        child = multiprocessing.get_context("fork").Process(
            target=lambda: os._exit(compute() != expected)
        )
        child.start()
        child.join(60)
        child.kill()
    finally:
        use_threads(1)
    assert child.exitcode == 0


def test_with_a_cache_the_kernels_need_neither_numba_nor_most_of_scipy():
    script = (
        "import sys; sys.modules['numba'] = None; "
        f"{NORM}; from decoupled_diloco.kernels import linalg; linalg.load(); "
        "print('scipy.linalg' in sys.modules)"
    )
    assert python(script).split() == ["5.0", "False"]


@pytest.mark.integration
def test_scipy_works_as_usual_after_the_kernels_have_taken_its_blas():
    script = (
        "from decoupled_diloco.kernels import linalg; linalg.load(); "
        "import scipy.linalg.cython_blas, scipy.linalg.cython_lapack; "
        "print(scipy.linalg.det([[2.0]]), 'sgemm' in scipy.linalg.cython_blas.__pyx_capi__)"
    )
    assert python(script) == "2.0 True"


@pytest.mark.release
@pytest.mark.parametrize(
    "start",
    [
        "from synchronizer_server import server, settings; "
        "server._prepare_process(settings.ServerSettings())",
        "import torch, learner_client; from decoupled_diloco.settings import RunSettings; "
        "model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(12))); "
        "learner_client.Learner(model, learner_id='a', address='127.0.0.1:1')",
    ],
    ids=["hub", "learner"],
)
def test_a_process_loads_the_kernels_before_it_serves_or_joins(start):
    is_loaded = "from decoupled_diloco.kernels import load; print(load.cache_info().currsize)"
    assert python(f"{start}; {is_loaded}") == "1"
