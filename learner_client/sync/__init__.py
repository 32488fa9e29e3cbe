"""The background thread, which joins, reports, pushes and receives updates."""
