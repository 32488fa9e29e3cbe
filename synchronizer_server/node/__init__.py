"""The roles of one process (leader, standby, fragment owner) and the changes between them."""
