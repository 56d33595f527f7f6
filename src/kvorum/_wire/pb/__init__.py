"""etcd's messages for the network and the disk, with one module per protobuf package.

The messages are defined in ``proto/`` and loaded from ``descriptors.binpb`` into a private
descriptor pool. They therefore work with any major version of protobuf, and do not conflict with
the modules of another etcd client in the same process. The ``.pyi`` file next to each module
contains the types.

If protobuf's C module is available, it is used directly. ``descriptor_pool`` and
``message_factory`` would return the same classes, but also import the pure Python implementation,
which takes a tenth of the startup time.

The processes of a member ignore ``PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION``.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

# The C module would import well_known_types by itself, but crashes if Ctrl-C interrupts that.
from google.protobuf.internal import api_implementation, well_known_types  # noqa: F401
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message

_C_MODULE: Final[Any] = getattr(api_implementation, "_c_module", None)


@cache
def get_descriptor_pool() -> Any:
    """Return the private pool with all messages, enums and services in ``proto/``."""
    implementation = _C_MODULE
    if implementation is None:
        from google.protobuf import descriptor_pool as implementation
    pool = implementation.DescriptorPool()
    with open(f"{__path__[0]}/descriptors.binpb", "rb") as file:
        for content in _iter_file_descriptors(file.read()):
            pool.AddSerializedFile(content)
    return pool


def _iter_file_descriptors(descriptors: bytes) -> Iterator[bytes]:
    """Iterate over the ``FileDescriptorProto`` messages in a ``FileDescriptorSet``, which contains
    nothing else."""
    offset = 0
    while offset < len(descriptors):
        assert descriptors[offset] == 0x0A, f"no file at {offset}"
        # Importing `varint` would make every client build its tables.
        size = shift = 0
        while True:
            offset += 1
            size |= (descriptors[offset] & 0x7F) << shift
            shift += 7
            if descriptors[offset] < 0x80:
                break
        yield descriptors[offset + 1 : offset + 1 + size]
        offset += 1 + size


def load_proto_symbols(file: str) -> dict[str, Any]:
    """Return the names that a generated module for ``file`` would define: messages, enums, enum
    values."""
    descriptor = get_descriptor_pool().FindFileByName(f"{file}.proto")
    names: dict[str, Any] = {"DESCRIPTOR": descriptor}
    for name, message in descriptor.message_types_by_name.items():
        names[name] = get_message_class(message)
    for name, enum in descriptor.enum_types_by_name.items():
        names[name] = EnumTypeWrapper(enum)
        names.update((value.name, value.number) for value in enum.values)
    return names


_message_classes: dict[str, type[Message]] = {}  # by the full name of the message


def get_message_class(descriptor: Any) -> type[Message]:
    if descriptor.full_name in _message_classes:
        return _message_classes[descriptor.full_name]
    if _C_MODULE is None:
        from google.protobuf import message_factory

        message_type: type[Message] = message_factory.GetMessageClass(descriptor)
    else:
        namespace = {"DESCRIPTOR": descriptor, "__module__": None}
        message_type = _C_MODULE.MessageMeta(descriptor.name, (Message,), namespace)
    _message_classes[descriptor.full_name] = message_type
    for field in descriptor.fields:  # the C module looks up their classes, but does not create them
        if field.message_type is not None:
            get_message_class(field.message_type)
    return message_type


def is_repeated(field: Any) -> bool:
    """Whether a field descriptor describes a list. protobuf added the property ``is_repeated`` in
    6.31 and removed ``label`` in 7, so neither works with every supported version."""
    return isinstance(field.default_value, list)
