"""Status, metrics and journal of a learner."""
