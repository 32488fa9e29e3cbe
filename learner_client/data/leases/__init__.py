"""A learner's data leases: a queue for each source, which `LeasedData` hands out in order."""
