"""Conveniences that act only on what the script declares or the run has recorded."""
