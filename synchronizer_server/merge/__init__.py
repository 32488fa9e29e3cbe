"""The mathematics of the merge, without I/O.

``validate`` checks one contribution, ``heloco`` may correct it, and ``cgad`` may weigh it by age.
``accumulate`` merges contributions into one outer gradient, which ``isoloco`` may flatten. The
outer step is in `decoupled_diloco.outer`.
"""
