"""Settings that select an outer optimizer in tests."""


def outer_settings(name: str) -> dict[str, object]:
    """Returns the optimizer's name, and for CGAD a learning rate that it accepts."""
    return {"outer_optimizer": name} | ({"outer_learning_rate": 0.05} if name == "cgad" else {})
