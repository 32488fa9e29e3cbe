"""Access to the user's model and optimizer."""
