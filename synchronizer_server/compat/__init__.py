"""Converts the files of earlier releases, and the messages of release 0.8.0, where they are read.

The rest of the package sees only today's values.
"""
