"""Builds the environment of a learner and judges its end, for ``diloco run`` and for containers."""
