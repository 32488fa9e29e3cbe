"""State that the training thread and the background thread share."""
