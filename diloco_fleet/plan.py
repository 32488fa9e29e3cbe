"""Keeps a documented import path; the code is in `diloco_fleet.local.plan`."""

from diloco_fleet.local.plan import free_ports

__all__ = ["free_ports"]
