"""Trains one model with several systems on two sites, for `make bench-training`."""
