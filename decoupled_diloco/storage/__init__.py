"""Names and formats of stored files that both sides read."""
