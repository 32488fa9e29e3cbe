"""Converts inputs of older formats inside the core, because tapes record them unconverted."""
