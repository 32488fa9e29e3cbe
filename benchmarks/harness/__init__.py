"""Instrumented synchronizers, toy models and output formats for the benchmarks."""
