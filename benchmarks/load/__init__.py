"""Learner stubs and processes for the load test."""
