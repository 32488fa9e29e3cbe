"""Logs, journals and metrics."""
