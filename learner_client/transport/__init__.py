"""How a learner reaches a synchronizer."""
