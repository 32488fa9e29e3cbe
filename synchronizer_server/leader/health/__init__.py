"""Feeds the judges of `core.health`, and turns their findings into warnings and quarantines."""
