"""Converts what earlier releases stored into today's form, once, when it is read.

``checkpoint.compat`` reads checkpoint files, and ``model.compat`` has the conversions that need the
live optimizer.
"""
