"""Without torch, the synchronizer finds NaN and infinity in buffers where torch finds them."""

import numpy as np
import pytest
import safetensors.torch
import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.buffer_sets import BufferSet
from tests.support.kernels import FINITE, NON_FINITE


def payload_of(tensor: torch.Tensor) -> bytes:
    return safetensors.torch.save({"x": tensor})


def is_storable(dtype: torch.dtype) -> bool:
    try:
        return bool(payload_of(torch.empty(1, dtype=dtype)))
    except KeyError:
        return False


def arrays_of(payload: bytes):
    return BufferSet(global_step=0, payload=payload, digest=b"").float_arrays()


NAMES = (
    *("bool", "uint8", "int8", "uint16", "int16", "uint32", "int32", "uint64", "int64"),
    *("float16", "bfloat16", "float32", "float64", "complex64"),
    # A newer torch may have types that safetensors cannot store.
    *(x for x in dir(torch) if x.startswith("float8_") and is_storable(getattr(torch, x))),
)


@pytest.mark.parametrize("dtype", [getattr(torch, x) for x in NAMES], ids=str)
def test_nan_and_infinity_are_where_torch_has_them(dtype):
    """With every bit pattern of the types of up to 16 bits."""
    special = np.array(FINITE + NON_FINITE, dtype=np.uint32).tobytes()
    doubles = np.array([np.inf, -np.inf, np.nan, 1e308]).tobytes()
    data = bytearray(np.arange(1 << 16, dtype=np.uint16).tobytes() + special + doubles)
    tensor = torch.frombuffer(data, dtype=torch.uint8).view(dtype).reshape(2, -1)
    arrays = arrays_of(payload_of(tensor))
    if not (dtype.is_floating_point or dtype.is_complex):
        assert arrays == {}
        return
    wide = tensor.to(torch.complex128 if dtype.is_complex else torch.float64)
    assert wide.isnan().any()
    assert np.array_equal(np.isnan(arrays["x"]), wide.isnan())
    assert np.array_equal(np.isfinite(arrays["x"]), wide.isfinite())


@pytest.mark.parametrize("shape", [(), (0,), (2, 0, 3)])
def test_scalars_and_empty_buffers_keep_their_shape(shape):
    assert arrays_of(payload_of(torch.ones(shape, dtype=torch.bfloat16)))["x"].shape == shape


def test_a_truncated_payload_is_malformed():
    payload = payload_of(torch.ones(3))
    for length in range(len(payload)):
        with pytest.raises(DilocoError) as caught:
            arrays_of(payload[:length])
        assert caught.value.reason is Reason.MALFORMED
