"""A learner of several processes: ``learner_client.Island``, and docs/islands.md."""
