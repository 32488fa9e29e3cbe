"""Three systems in the same loop, for `make bench-peers`."""
