"""Code that runs on the training thread between two inner steps."""
