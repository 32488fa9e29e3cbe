"""Reads a run's published model without joining it: for exports and for evaluation."""
