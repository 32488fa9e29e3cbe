"""The transport between the ranks of an island. It knows nothing of fragments or checkpoints.

Rank 0 sends `commands`, which every rank executes:

- An *order* runs on the training threads (`ranks`).
- A *call* runs in the background (`calls`). It is either a *job*, which computes, or a *transfer*,
  which waits for the synchronizer.

An argument may be a `Handle`, which gives each rank its own share of a value. Two rules keep these
valid. No call overtakes an earlier order, because the order may create the value that the call
reads. And a call keeps its handles until all ranks have answered, because they free the value once
the handle is gone.

Other modules use it through these methods:

- ``ranks.run`` calls a method on all training threads. ``ranks.order`` calls it only on the other
  ranks, while rank 0 does its own side in the ``with`` block.
- ``ranks.on_each`` runs a function on every rank, and raises on all if it fails on one.
  ``ranks.on_root`` runs a function on rank 0, and returns its result on all.
- ``ranks.meet`` is a barrier, and ``ranks.share`` an all-gather. ``share_distinct`` lists equal
  values only once, and ``share_table`` gathers values by tensor name.
- ``calls.run`` runs a job on all ranks, and returns their results by rank. ``calls.transfer`` does
  the same for a transfer.
"""
