"""Checks whether this machine can join a fleet, without joining it (``diloco doctor``)."""
