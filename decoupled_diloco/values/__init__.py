"""Small value types: versions, incarnations and bounded counters."""
