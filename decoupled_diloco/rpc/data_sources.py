"""Converts data sources to and from their messages."""

from __future__ import annotations

from decoupled_diloco.rpc.wire import check_count, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import SOURCE_NAME, SOURCE_SEED, DataSource


def source_to(source: DataSource) -> pb.DataSource:
    """Returns the message of a source."""
    return pb.DataSource(name=source.name, length=source.length, seed=source.seed)


def source_from(message: pb.DataSource) -> DataSource:
    """Reads a source. Raises MALFORMED if its name, length or seed is invalid."""
    length = check_count(message.length, "the length of a data source")
    if message.name and not (SOURCE_NAME.fullmatch(message.name) and length):
        raise malformed(f"a data source named {message.name[:80]!r} with {length} samples")
    return DataSource(message.name, length, seed_from(message.seed))


def seed_from(text: str) -> str:
    """Reads a shuffle seed, which may be empty. Raises MALFORMED if it is invalid."""
    if not SOURCE_SEED.fullmatch(text):
        raise malformed(f"the seed {text[:80]!r} is no integer of up to 200 digits")
    return text
