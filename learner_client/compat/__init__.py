"""Converts what earlier releases stored or send into today's form, once, when it is read.

The rest of the learner then handles one form only. This package works on plain values, so that all
layers above ``core`` can call it. Conversions that need live tensors lie in ``model.compat``.
"""
