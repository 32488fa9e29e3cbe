"""Durable round records and fragments."""
