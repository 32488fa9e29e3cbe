"""Loads settings from flags, variables and TOML files."""
