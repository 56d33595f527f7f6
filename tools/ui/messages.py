"""Writes `gateway.d.ts`: the requests and answers of the JSON gateway, as TypeScript knows types.

So `make check` finds a misspelt field in the dashboard's scripts. Run it after a change in
``proto/``: ``python tools/ui/messages.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvorum.member.api.methods import METHODS, StreamingKind

OUTPUT_PATH: Final = Path(__file__).parent / "gateway.d.ts"

FILE_HEADER: Final = """\
// Written by tools/ui/messages.py from proto/. A field that is absent is 0, empty or not known.
// Numbers of 64 bits are texts, and bytes are texts in base64.

"""

TYPESCRIPT_TYPES: Final = {
    "double": "number",
    "float": "number",
    "int32": "number",
    "uint32": "number",
    "bool": "boolean",
}
"""TypeScript's names for some of protobuf's types. The others are texts in JSON."""


def generate_declarations() -> str:
    """The text of the file."""
    calls: list[str] = []
    descriptors: dict[str, Any] = {}
    for rpc in METHODS.values():
        if rpc.kind is StreamingKind.UNARY:
            request, response = rpc.request.DESCRIPTOR, rpc.response.DESCRIPTOR
            for path in rpc.gateway_paths:
                name = path.removeprefix("/v3/")
                calls.append(
                    f'  "{name}": [{_format_type_name(request)}, {_format_type_name(response)}];\n'
                )
            for message in (request, response):
                descriptors |= {
                    nested.full_name: nested for nested in _walk_message_types(message, set())
                }

    messages = "\n".join(_format_interface(descriptors[name]) for name in sorted(descriptors))
    body = f"interface Calls {{\n{''.join(sorted(calls))}}}\n\n{messages}"
    return f"{FILE_HEADER}declare namespace pb {{\n{body}}}\n"


def _walk_message_types(message: Any, seen: set[str]) -> Iterator[Any]:
    """A message and all that are in it."""
    if message.full_name not in seen:
        seen.add(message.full_name)
        yield message
        for field in message.fields:
            if field.message_type is not None:
                yield from _walk_message_types(field.message_type, seen)


def _format_type_name(descriptor: Any) -> str:
    package = descriptor.file.package
    return str(descriptor.full_name.removeprefix(f"{package}.").replace(".", ""))


def _format_interface(message: Any) -> str:
    fields = "".join(f"  {field.name}?: {_format_field_type(field)};\n" for field in message.fields)
    return f"interface {_format_type_name(message)} {{\n{fields}}}\n"


def _format_field_type(field: Any) -> str:
    if field.message_type is not None:
        ts_type = _format_type_name(field.message_type)
    elif field.enum_type is not None:
        ts_type = " | ".join(f'"{value.name}"' for value in field.enum_type.values)
    else:
        names = {
            getattr(field, f"TYPE_{name.upper()}"): ts_type
            for name, ts_type in TYPESCRIPT_TYPES.items()
        }
        ts_type = names.get(field.type, "string")
    repeated = getattr(field, "is_repeated", None)
    if repeated is None:  # before protobuf 6
        repeated = field.label == field.LABEL_REPEATED
    return f"({ts_type})[]" if repeated else ts_type


if __name__ == "__main__":
    OUTPUT_PATH.write_text(generate_declarations())
