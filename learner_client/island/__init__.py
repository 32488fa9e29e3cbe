"""A learner that spans several processes. See ``learner_client.Island`` and docs/islands.md."""
