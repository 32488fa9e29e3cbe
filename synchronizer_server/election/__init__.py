"""Leader election: drives the election core against the lease store and the peers."""
