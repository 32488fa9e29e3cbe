"""The leader's engine, which feeds events to the core and carries out its effects."""
