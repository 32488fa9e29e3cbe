"""Converts the older forms that reach the core itself, because tapes record its inputs so."""
