"""Shards: processes that each hold one range of every fragment. See docs/scale-out.md."""
