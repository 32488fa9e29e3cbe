"""The fleets and measurements of `make bench-cost`."""
