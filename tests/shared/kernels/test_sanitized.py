"""Runs the property tests and the fuzzer on kernels built with AddressSanitizer and UBSan."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.kernels import compiler

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(compiler() is None, reason="there is no C compiler"),
    pytest.mark.skipif(sys.platform != "linux", reason="preloads the sanitizer in the Linux way"),
]

ROOT = Path(__file__).parents[3]
FLAGS = (
    *("-shared", "-fPIC", "-O1", "-g1", "-ffp-contract=off", "-fno-sanitize-recover=all"),
    "-fsanitize=address,undefined,float-cast-overflow",
)
PRELUDE = """
import importlib.util, sys
spec = importlib.util.spec_from_file_location("decoupled_diloco.kernels._native", sys.argv[1])
sys.modules[spec.name] = native = importlib.util.module_from_spec(spec)
spec.loader.exec_module(native)
"""
RUN_TESTS = """
import pytest
sys.exit(pytest.main(sys.argv[2:]))
"""
OVERRUN = """
import ctypes, struct
short = ctypes.create_string_buffer(100)
claimed = (ctypes.c_char * 400).from_address(ctypes.addressof(short))
one, ends = bytearray(struct.pack("f", 1)), bytearray(struct.pack("q", 100))
native.combine((((0, 0, b"", claimed), one),), one, ends, 0, 100, None, None, bytearray(8))
"""
BUILDS = {"avx512": "-UPORTABLE", "avx2": "-DWITHOUT_AVX512", "portable": "-DPORTABLE"}


@pytest.fixture(scope="module", params=BUILDS)
def run_sanitized(request, tmp_path_factory):
    """Builds the extension, and returns a function that runs a script with it."""
    library = tmp_path_factory.mktemp("sanitized") / "_native.so"
    sources = sorted((ROOT / "decoupled_diloco/kernels").glob("*.c"))
    include = sysconfig.get_path("include")
    flags = [*FLAGS, BUILDS[request.param], "-I", include]
    subprocess.run([compiler(), *flags, *sources, "-o", library], check=True)
    runtime = subprocess.check_output([compiler(), "-print-file-name=libasan.so"], text=True)
    environment = os.environ | {
        "LD_PRELOAD": runtime.strip(),
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0",  # Python frees little at exit.
        "PYTHONMALLOC": "malloc",  # Python's own allocator would hide overruns.
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "",
    }

    def run(script: str, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", PRELUDE + script, library, *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    return run


def test_the_sanitizer_reports_an_overrun_in_the_kernels(run_sanitized):
    result = run_sanitized(OVERRUN)
    assert result.returncode != 0
    assert "heap-buffer-overflow" in result.stderr


def test_the_property_tests_and_the_fuzzer_pass_under_the_sanitizers(run_sanitized):
    files = [Path(__file__).with_name(f"test_{x}.py") for x in ("native", "decoders_fuzz")]
    options = ["-qxs", "--noconftest", "-p", "no:cacheprovider", "-c", os.devnull]
    options += ["-p", "tests.support.garbage_collection"]
    result = run_sanitized(RUN_TESTS, *options, "--rootdir", ROOT, *files)
    assert result.returncode == 0, result.stdout[-3000:] + result.stderr[:5000]
    assert "skipped" not in result.stdout
