"""Settings of a learner process."""
