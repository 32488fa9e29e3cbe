"""Injects faults into the containers of a Compose fleet."""
