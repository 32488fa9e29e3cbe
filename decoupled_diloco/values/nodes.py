"""The label with which an island that may shrink tells the leader its size."""

import re
from collections.abc import Mapping
from typing import Final

NODES_LABEL: Final = "elastic_nodes"
"""Its value is the number of nodes that train, a slash, and their full number, as in ``3/4``."""


def describe_shrinkage(labels: Mapping[str, str]) -> str:
    """Returns a warning if a learner's labels show that it lacks nodes, or else an empty string."""
    found = re.fullmatch(r"(\d{1,9})/(\d{1,9})", labels.get(NODES_LABEL, ""))
    if found is None or int(found[1]) >= int(found[2]):
        return ""
    return (
        f"it trains on {found[1]} of {found[2]} nodes, with a smaller batch, and grows again when "
        "a missing node is started"
    )
