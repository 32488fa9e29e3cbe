"""The synchronizer: merges the learners' outer gradients, one fragment at a time."""
