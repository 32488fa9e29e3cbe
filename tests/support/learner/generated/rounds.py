"""The pace of every generated run."""

SYNC_STEPS = 4
"""The inner steps of a full sync."""
ROUND_STEPS = 2
