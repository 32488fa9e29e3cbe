"""Cuts, delays and throttles network links."""
