"""Injects faults into the processes of a fleet on this machine."""
