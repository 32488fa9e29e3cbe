"""Counters and timings that status and metrics report."""
