"""Replication of round records to standbys."""
