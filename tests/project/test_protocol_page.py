"""docs/protocol.md names all that the schemas offer, and the bytes are as both describe them."""

import hashlib
import importlib
import re
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import zstandard

from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Role, Strategy, TensorSpec, build_layout
from decoupled_diloco.v1 import synchronizer_pb2
from tests.support.documents import blocks, page

PAGE = page("protocol")
SCHEMAS = [
    importlib.import_module(f"decoupled_diloco.v1.{path.stem}_pb2").DESCRIPTOR
    for path in (Path(__file__).parents[2] / "protos/decoupled_diloco/v1").glob("*.proto")
]
MESSAGES = {name: x for schema in SCHEMAS for name, x in schema.message_types_by_name.items()}
NO_OPTIONS = {
    "JoinRequest": {"relays_claim"},
    "ReportHello": set(),
    "WatchRequest": {"asks_for_stripes", "asks_for_seed", "ends_cut"},
    "RecoverHello": {"donor", "pending"},
}
"""A learner's opening messages, with the flags that select an operation or report a state."""


def names_in(text):
    return set(re.findall(r"`(\w+)`", text))


def table_under(heading):
    """Returns the names in the second column, by the name in the first column or above it."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    table = {}
    for first, second in re.findall(r"^\| (?:`(\w+)` )?\|([^|]*)", section, re.MULTILINE):
        table.setdefault(first or list(table)[-1], set()).update(names_in(second))
    return table


def test_the_page_lists_exactly_the_calls_of_each_service():
    services = [x for schema in SCHEMAS for x in schema.services_by_name.values()]
    assert table_under("Calls") == {x.name: set(x.methods_by_name) for x in services}


def test_the_page_lists_exactly_the_options():
    table = table_under("Options")
    assert table.keys() <= NO_OPTIONS.keys()
    for name, others in NO_OPTIONS.items():
        fields = MESSAGES[name].fields
        flags = {x.name for x in fields if x.type == x.TYPE_BOOL or x.name.startswith("max_")}
        always_set = with_flags(getattr(synchronizer_pb2, name)()).ListFields()
        flags -= {field.name for field, _ in always_set}
        assert table.get(name, set()) == flags - others, name


@pytest.mark.parametrize("name", ["ReportResponse", "WatchResponse"])
def test_the_page_names_every_message_that_a_learner_receives(name):
    assert {x.message_type.name for x in MESSAGES[name].fields} - {"Chunk"} <= names_in(PAGE)


def test_the_fields_and_codes_on_the_page_exist():
    known = {*Reason, "RESOURCE_EXHAUSTED"}
    known.update(*(x.fields_by_name for x in MESSAGES.values()))
    known.update(*(x.values_by_name for y in SCHEMAS for x in y.enum_types_by_name.values()))
    assert {name for name in names_in(PAGE) if "_" in name} <= known


def test_the_example_of_a_fingerprint_is_right():
    table = TensorSpec(
        name="table", shape=(8, 4), dtype="float32", role=Role.EMBEDDING, aliases=("head.weight",)
    )
    bias = TensorSpec(name="head.bias", shape=(8,), dtype="float32")
    layout = build_layout([table, bias], strategy=Strategy.BALANCED, num_fragments=12, overlap=1)
    [text] = blocks(PAGE, "json")
    assert hashlib.sha256(text.strip().encode()).hexdigest() == layout.fingerprint


def deal_out_as_described(tensors, strategy, num_fragments):
    """Returns the names in each fragment. The tensors must be in canonical order."""
    embeddings = [x for x in tensors if x.role is Role.EMBEDDING]
    outside = []
    units = {}
    for tensor in tensors:
        if layer := re.match(r"(\w+\.)*?\d+\.", tensor.name):
            key = layer[0] if strategy is Strategy.LAYER else tensor.name
            units.setdefault(key, []).append(tensor)
        elif tensor not in embeddings:
            outside.append(tensor)
    first = embeddings or outside
    further = [[] for _ in range(min(num_fragments - bool(first), len(units) or 1))]
    for index, unit in enumerate(units.values()):
        further[index % len(further)] += unit
    for tensor in sorted(outside if embeddings else [], key=lambda x: (-x.num_bytes, x.name)):
        min(further, key=lambda held: sum(x.num_bytes for x in held)).append(tensor)
    return [{x.name for x in held} for held in (first, *further) if held]


@pytest.mark.parametrize("strategy", [Strategy.LAYER, Strategy.TENSOR])
def test_layers_and_their_tensors_are_dealt_out_as_described(strategy):
    outside_layers = ([], ["head", "norm"], ["head", "norm", "table"], ["table"])
    for outside, num_layers, num_fragments in product(outside_layers, (2, 11), (3, 30)):
        names = [*(f"h.{i}.{x}" for i in range(num_layers) for x in ("b", "w")), *outside]
        tensors = [
            TensorSpec(
                name=name,
                shape=(1 + index % 5,),
                dtype="float32",
                role=Role.EMBEDDING if name == "table" else Role.BODY,
            )
            for index, name in enumerate(names)
        ]
        layout = build_layout(tensors, strategy=strategy, num_fragments=num_fragments, overlap=1)
        held = [{piece.tensor for piece in x.pieces} for x in layout.fragments]
        assert held == deal_out_as_described(tensors, strategy, num_fragments)


def from_bf16(data):
    return (np.frombuffer(data, "<u2").astype(np.uint32) << 16).view(np.float32)


def unpack(flag, data):
    return zstandard.decompress(data) if flag else data


def decode_as_described(name, payload, size):
    kind, block, is_packed = re.fullmatch(r"(\w+)/?(\d*)(\+zstd)?", name).groups()
    if kind in {"fp32", "bf16"}:
        if is_packed:
            highest = 1 + size * (3 if kind == "fp32" else 1)
            planes = payload[1:highest] + unpack(payload[0], payload[highest:])
            payload = np.frombuffer(planes, np.uint8).reshape(-1, size).T.tobytes()
        return np.frombuffer(payload, "<f4") if kind == "fp32" else from_bf16(payload)
    num_blocks = -(-size // int(block or 128))
    codes = payload[2 * num_blocks :]
    if is_packed or kind == "int2":
        codes = unpack(codes[0], codes[1:])
    levels = np.frombuffer(codes, np.int8).reshape(num_blocks, -1)
    if kind != "int8":
        levels = np.hstack([levels & 15, levels >> 4 & 15]) - 8
    if kind == "e3m0":
        levels = np.sign(levels) * 2.0 ** (abs(levels) - 1)
    return (levels * from_bf16(payload[: 2 * num_blocks])[:, None]).ravel()[:size]


@pytest.mark.parametrize("name", [*codec_names(), "int4/32"])
def test_a_codec_has_the_described_bytes(name):
    assert f"`{name.removesuffix('+zstd')}`" in PAGE
    vector = np.random.default_rng(0).standard_normal(5001, np.float32)
    codec = get_codec(name)
    for compress in (False, True):
        payload = bytes(codec.encode(vector, compress=compress))
        decoded = decode_as_described(name, payload, len(vector))
        assert np.array_equal(decoded, codec.decode(payload, len(vector)))
