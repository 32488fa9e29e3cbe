"""A learner's first contact with a relay races a short limit, as that with a shard does."""

from tests.synchronizer.shards.conftest import _patient_first_contact  # noqa: F401 - a fixture
