"""Exact replay: retrains a fleet from its tape (paper 7.4)."""
