"""The client's exceptions, and the server's messages that cause them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module

from kvorum._common.errors import EtcdError
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client import errors
from scripts.reference.common import SOURCE_DIR, format_list, to_markdown


def render() -> Iterator[str]:
    server_errors = _list_server_errors()
    for value in vars(errors).values():
        if isinstance(value, type) and issubclass(value, errors.Error):
            yield from _render_exception(value, server_errors)


def _render_exception(
    exception: type[errors.Error], causes: list[type[EtcdError]]
) -> Iterator[str]:
    yield f"## `{exception.__name__}`"
    yield to_markdown(exception.__doc__ or "")
    for base in exception.__bases__[1:]:
        yield f"You can also catch it as `{base.__name__}`."
    messages = [
        f"{to_markdown(cause.message)} (`{cause.code.name}`)"
        for cause in causes
        if _get_exception_for_write(cause) is exception
    ]
    if messages:
        yield format_list(messages)


def _get_exception_for_write(cause: type[EtcdError]) -> type[errors.Error]:
    status = RpcError(cause.code, cause.message)
    if errors.is_response_lost(status):
        return errors.OutcomeUnknown
    if errors.is_transient(status) and not errors.was_not_applied(status):
        return errors.OutcomeUnknown
    return type(errors.to_client_error(status))


def _list_server_errors() -> list[type[EtcdError]]:
    # An error registers itself when its module is imported.
    for path in SOURCE_DIR.rglob("*.py"):
        if re.search(r"\nclass \w+\([^)]*\bmessage=", path.read_text()):
            import_module(".".join(path.relative_to(SOURCE_DIR.parent).with_suffix("").parts))
    return [
        error
        for _, error in sorted(EtcdError.by_message.items())
        if error.__module__.startswith("kvorum.")  # tests can register errors, too
    ]
