"""Code shared by the synchronizer and the learners: protos, layouts, codecs, settings, errors.

The docstrings use the terms of docs/concepts.md#glossary and
CONTRIBUTING.md#terms-in-the-code.

gRPC reads two environment variables when it is imported, so their defaults are set here.
``GRPC_VERBOSITY`` is limited to errors, because gRPC otherwise writes to stderr for every failed
handshake; each process logs the cause once itself. Fork support is turned off: no child process
uses gRPC, and the fork handlers kill DataLoader workers that are forked while a learner's streams
are open.
"""

import os
import sys

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
if "grpc" not in sys.modules:  # After the import, the variable would only mislead.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
