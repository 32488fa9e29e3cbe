"""The ``diloco`` command: runs, monitors, tests and reports on a fleet.

The docstrings use the terms of docs/concepts.md#glossary and
docs/architecture.md#terms-in-the-code.
"""
