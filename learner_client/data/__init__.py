"""Leased training data."""
