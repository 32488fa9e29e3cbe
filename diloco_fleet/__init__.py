"""The ``diloco`` command: runs, monitors, tests and reports on a fleet."""
