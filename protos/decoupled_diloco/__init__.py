"""What synchronizer and learners share: protos, layouts, codecs, settings, reasons.

gRPC's core writes a line to stderr for every handshake that fails. It reads how much it may say
when it is imported, so that is settled here: errors, unless ``GRPC_VERBOSITY`` says otherwise. Why
there is no connection is in the log of each process, once.

So are its fork handlers: they prepare a child to use gRPC, which none of ours does, and they kill
the workers of a DataLoader that are forked while a learner's streams are open.
"""

import os
import sys

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
if "grpc" not in sys.modules:  # else it is too late, and the variable shall not say otherwise
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
