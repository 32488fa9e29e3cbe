"""Converts data sources to and from their messages."""

from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource, check_seed


def source_to(source: DataSource) -> pb.DataSource:
    """Returns the message of a source."""
    return pb.DataSource(
        name=source.name,
        length=source.length,
        seed=source.seed,
        block_size=source.block_size,
        open_blocks=source.open_blocks,
        growth=[pb.SourceGrowth(position=at, length=length) for at, length in source.growth],
        given_name=source.given_name,
        fingerprint=source.fingerprint,
        set_aside=[pb.DataLease(start=start, stop=stop) for start, stop in source.set_aside],
        suspects=[pb.DataLease(start=start, stop=stop) for start, stop in source.suspects],
        is_trained=source.num_merged > 0,
        num_merged=source.num_merged,
        may_grow=source.may_grow,
    )


def source_from(message: pb.DataSource) -> DataSource:
    """Reads a source. Raises MALFORMED if it is invalid."""
    source = DataSource(
        name=message.name,
        length=message.length,
        seed=message.seed,
        block_size=message.block_size,
        open_blocks=message.open_blocks,
        growth=tuple((x.position, x.length) for x in message.growth),
        given_name=message.given_name,
        fingerprint=message.fingerprint,
        set_aside=tuple((x.start, x.stop) for x in message.set_aside),
        suspects=tuple((x.start, x.stop) for x in message.suspects),
        num_merged=max(message.num_merged, message.is_trained),
        may_grow=message.may_grow,
    )
    try:
        return source.check()
    except ValueError as error:
        raise malformed(str(error)) from error


def seed_from(text: str) -> str:
    """Reads a shuffle seed, which may be empty. Raises MALFORMED if it is invalid."""
    try:
        return check_seed(text)
    except ValueError as error:
        raise malformed(str(error)) from error
