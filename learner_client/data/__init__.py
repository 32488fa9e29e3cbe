"""Keeps track of the training data, so that no restart silently repeats or skips any.

A run divides its data in one of two ways:

- With data leases, the leader lends each learner ranges of samples, and lends them again if their
  training is lost. Begin with `leased_data`.
- With fixed data shards, each learner records how far it has read its shard. `loaders` follows the
  script's own loaders, and `sources` counts the samples of this library's samplers and streams.
"""
