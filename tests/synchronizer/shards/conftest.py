import pytest

from learner_client.sync.routes import PATIENCE_S, Routes


@pytest.fixture(autouse=True)
def _patient_first_contact(monkeypatch):
    """On a busy machine, a learner would otherwise send its first ranges through the leader."""
    # `_FIRST_CONTACT_S` is bound as this default, so replacing the constant would have no effect.
    monkeypatch.setattr(Routes._reach, "__defaults__", (PATIENCE_S,))
