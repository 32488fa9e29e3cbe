"""The roles of one process (leader, standby, shard) and the changes between them."""
