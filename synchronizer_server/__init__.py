"""The synchronizer: merges the learners' outer gradients, one fragment at a time.

The docstrings use the terms of docs/concepts.md#glossary and
CONTRIBUTING.md#terms-in-the-code.
"""
