"""Shared parts of the benchmarks. The tests also start and await their processes with them."""
