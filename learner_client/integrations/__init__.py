"""A learner within other libraries: docs/integrations.md.

Nothing is imported here: each module needs its own extra, and no other.
"""
