"""The ``diloco`` command: runs, monitors, tests and reports on a fleet.

The docstrings use the terms of docs/concepts.md#glossary and
CONTRIBUTING.md#terms-in-the-code.
"""
