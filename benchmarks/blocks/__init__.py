"""The parts of `make bench-blocks`, which measures the shuffle by blocks."""
