"""The transport between the ranks of an island. It knows nothing of fragments or checkpoints.

Rank 0 sends `commands`, which every rank executes:

- An *order* runs on the training threads (`ranks`).
- A *call* runs in the background (`calls`). It is either a *job*, which computes, or a *transfer*,
  which waits for the synchronizer.

Two rules keep the values of the `handle_table` valid. No call overtakes an earlier order, because
that may create the value which the call reads. And rank 0 keeps a value's handle until all ranks
have answered the call, because they free the value once the handle is gone.
"""
