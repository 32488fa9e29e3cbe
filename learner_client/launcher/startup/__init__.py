"""The folder that a launcher puts on the ``PYTHONPATH`` of a user's command."""
