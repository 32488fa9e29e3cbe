"""Owners: fragment servers that run beside the leader (docs/scale-out.md)."""
