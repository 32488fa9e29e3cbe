"""Durable round records and fragments."""

from synchronizer_server.store.base import Manifest, RunDescription
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import Durability

__all__ = [
    "DiskStore",
    "Durability",
    "Manifest",
    "RunDescription",
]
