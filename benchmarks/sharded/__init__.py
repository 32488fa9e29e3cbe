"""The parts of `make proof-billion` and `make bench-sharding`."""
