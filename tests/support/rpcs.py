"""The RPCs of all proto modules that are there, so that no list of them can miss one."""

import pkgutil
from importlib import import_module
from typing import Final

from google.protobuf.descriptor import MethodDescriptor

from decoupled_diloco import v1

RPCS: Final[tuple[MethodDescriptor, ...]] = tuple(
    method
    for module in pkgutil.iter_modules(v1.__path__, f"{v1.__name__}.")
    if module.name.endswith("_pb2")
    for service in import_module(module.name).DESCRIPTOR.services_by_name.values()
    for method in service.methods
)
