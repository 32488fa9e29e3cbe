"""Converts what earlier releases stored into today's form, once, when it is read.

Conversions that need the live model or optimizer lie in ``model.compat``.
"""
