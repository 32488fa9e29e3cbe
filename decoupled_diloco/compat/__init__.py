"""What all sides need to speak to the processes of the last release."""
