"""Keeps a documented import path; the code is in `diloco_fleet.admin.status`."""

from diloco_fleet.admin.status import StatusClient

__all__ = ["StatusClient"]
