"""Model quality against data-parallel training: `make quality`."""
