"""Durable round records and fragments."""

from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import Durability
from synchronizer_server.store.manifest import Manifest

__all__ = [
    "DiskStore",
    "Durability",
    "Manifest",
    "RunDescription",
]
