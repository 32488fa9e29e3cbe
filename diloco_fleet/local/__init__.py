"""Starts and supervises a fleet on this machine."""
