"""Lets the fleet tools work with the settings, leaders, journals and tapes of earlier releases."""
