"""The mathematics of the merge, without I/O.

``validate`` checks one contribution, and ``accumulate`` merges contributions into one outer
gradient. The outer optimizers and their step are in `decoupled_diloco.outer`.
"""
