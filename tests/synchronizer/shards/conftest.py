import pytest


@pytest.fixture(autouse=True)
def _patient_first_contact(monkeypatch):
    """On a busy machine, a learner would otherwise send its first ranges through the leader."""
    monkeypatch.setattr("learner_client.sync.routes._FIRST_CONTACT_S", 20.0)
