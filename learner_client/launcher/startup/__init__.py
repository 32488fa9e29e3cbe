"""The folder that a launcher puts on ``PYTHONPATH`` for its option ``integration``."""
