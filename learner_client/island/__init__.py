"""A learner that spans several processes. See ``learner_client.Island`` and docs/islands.md.

Only rank 0 has a ``Session``, and it directs the other ranks through `rpc`. Each rank encodes and
updates one range of every fragment, so no rank holds the whole model.

- `island` is the public class, and `parameters` puts the rest together.
- `whole_model` records which rank holds what, and `blocks` which elements must travel.
- `carrier` runs on rank 0. It directs `shares`, `exchange` and `connections` on every rank.
- `registry` saves and restores the optimizer, and `state_transfer` exchanges it with a peer.
"""
