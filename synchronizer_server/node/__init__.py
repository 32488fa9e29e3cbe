"""The roles of one process: leader, standby or fragment owner, and the changes between them."""
