"""The tensor mathematics of the merge, without I/O.

``validate`` checks one contribution, ``heloco`` may correct it, and ``accumulate`` merges
contributions into one outer gradient. ``outer`` applies the outer optimizer. ``fragment_state``
holds the three tensors of a fragment and computes its updates.
"""
