"""Reads this node's rank in an island from the variables of torchrun and Slurm."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.rpc.channel import Address, parse_address

_TORCHRUN_PORT: Final = 29500
_REMEDY: Final = (
    "set PET_NNODES to the number of nodes, PET_NODE_RANK to 0, 1 and so on, and PET_MASTER_ADDR "
    "to the name of node 0"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Nodes:
    """The nodes of an island, as one of them sees them. By default there is only this one.

    Attributes:
        count: their number.
        index: this node's, from 0.
        address: where they meet, on node 0. Port 0 takes a free one.
        num_ranks: this node's ranks; None for one per GPU.
        is_spare: whether the launcher has started another process that acts for this node.
    """

    count: int = 1
    index: int = 0
    address: Address = Address("127.0.0.1", 0)  # noqa: RUF009 - immutable
    num_ranks: int | None = None
    is_spare: bool = False


def read_nodes(environ: Mapping[str, str]) -> Nodes:
    """Reads what torchrun gives its ranks, else what it would read itself, else what srun sets.

    The nodes meet one port above torchrun's, so that they never enter a running job's rendezvous.

    Raises:
        UsageError: CONFIG_INVALID for a variable that is missing or malformed.
    """
    count = _number(environ, "GROUP_WORLD_SIZE", "PET_NNODES", "SLURM_STEP_NUM_NODES", least=1) or 1
    is_rank = "GROUP_RANK" in environ
    is_task = not is_rank and not environ.get("PET_NODE_RANK")
    is_spare = bool(_number(environ, *["LOCAL_RANK"] * is_rank, *["SLURM_LOCALID"] * is_task))
    num_ranks = None
    if is_rank or environ.get("PET_NPROC_PER_NODE") not in {"auto", "gpu", "cpu"}:
        num_ranks = _number(environ, "LOCAL_WORLD_SIZE", "PET_NPROC_PER_NODE", least=1)
    if count == 1:
        return Nodes(num_ranks=num_ranks, is_spare=is_spare)
    index = _number(environ, "GROUP_RANK", "PET_NODE_RANK", "SLURM_NODEID")
    if index is None or index >= count:
        raise _invalid(f"this node has no PET_NODE_RANK below {count}")
    address = _rendezvous(environ, is_rank=is_rank)
    address = parse_address(str(Address(address.host, address.port + 1)))
    return Nodes(count=count, index=index, address=address, num_ranks=num_ranks, is_spare=is_spare)


def _rendezvous(environ: Mapping[str, str], *, is_rank: bool) -> Address:
    if not is_rank and (endpoint := environ.get("PET_RDZV_ENDPOINT")):
        has_port = ":" in endpoint and not endpoint.endswith("]")
        return parse_address(endpoint if has_port else f"{endpoint}:{_TORCHRUN_PORT}")
    prefix = "PET_" if not is_rank and environ.get("PET_MASTER_ADDR") else ""
    if not (host := environ.get(f"{prefix}MASTER_ADDR")):
        raise _invalid("the address of node 0 is not known")
    port = _number(environ, f"{prefix}MASTER_PORT", least=1) or _TORCHRUN_PORT
    return Address(host.strip("[]"), port)


def _number(environ: Mapping[str, str], *names: str, least: int = 0) -> int | None:
    """Returns the first of these variables that is set; of a range such as 1:4, the end."""
    for name in filter(environ.get, names):
        text = environ[name].rpartition(":")[2]
        if not text.isdecimal() or int(text) < least:
            raise _invalid(f"{name} is {environ[name]!r}, not a whole number of at least {least}")
        return int(text)
    return None


def _invalid(what: str) -> UsageError:
    return invalid(f"{what}; {_REMEDY}")
