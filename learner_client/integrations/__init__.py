"""Integrations with other libraries. See docs/integrations.md.

Nothing is imported here, so that each module needs only its own extra.
"""
