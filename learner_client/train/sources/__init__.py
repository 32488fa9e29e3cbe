"""Finds and reads the files that ``--data`` names."""
