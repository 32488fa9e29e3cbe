"""Peer identity, TLS credentials and bearer tokens."""
