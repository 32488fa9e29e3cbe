"""The ranks of `make bench-island`, and how an island is started."""
