"""Simulates millions of chips in virtual time, with the real cores and no tensors.

See sections 3.3 and E.1 of the paper.
"""
