"""The mathematics of the merge, without I/O.

``validate`` checks one contribution, ``heloco`` may correct it, and ``accumulate`` merges
contributions into one outer gradient. The outer step is in `decoupled_diloco.outer`.
"""
