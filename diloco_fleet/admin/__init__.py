"""Clients of a running fleet's admin service, and its certificates."""
