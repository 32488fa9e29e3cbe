"""A learner's saved state, its snapshot checkpoints and its trace."""
