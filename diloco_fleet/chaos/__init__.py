"""Fault injection for fleets of real processes."""
