"""Names that an island's ranks share with the ``diloco-learner train`` of their machine."""

from __future__ import annotations

from typing import Final

LAUNCHER_VARIABLE: Final = "_DILOCO_LAUNCHER"
"""Holds the name of the launcher's abstract Unix socket, a colon, and the token that it expects."""

MAX_NODES_VARIABLE: Final = "_DILOCO_MAX_NODES"
"""Holds the island's full number of nodes, if it may train on fewer."""

HELLO: Final = b"h"
"""Follows the token in a rank's first message. The rank stays connected until its process ends."""
TO_ROOT: Final = b"r"
"""Follows the token in a message that carries a connection to the machine of rank 0."""
FROM_ROOT: Final = b"o"
"""Follows the token in a message that carries a connection from rank 0 to another machine."""

LINKED_KEY: Final = "diloco-machines-are-linked"
"""Marks the rendezvous store of an island that ends as one, and so admits no replacement."""
