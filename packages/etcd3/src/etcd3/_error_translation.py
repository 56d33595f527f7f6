"""Translates Kvorum client errors into the exceptions that python-etcd3 applications expect."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

from etcd3 import exceptions
from kvorum._common.errors import Code
from kvorum.client.errors import Compacted, Error, OutcomeUnknown, Unavailable

_EXCEPTION_BY_STATUS: Final = {
    "DEADLINE_EXCEEDED": exceptions.ConnectionTimeoutError,
    "FAILED_PRECONDITION": exceptions.PreconditionFailedError,
    "INTERNAL": exceptions.InternalServerError,
}


@contextmanager
def translate_errors() -> Iterator[None]:
    """Translate Kvorum exceptions raised in the ``with`` block into their python-etcd3
    equivalents."""
    try:
        yield
    except Error as error:
        raise _to_etcd3_exception(error) from error


@contextmanager
def translate_watch_errors() -> Iterator[None]:
    """Like `translate_errors`, but also handle the two exceptions that are specific to watches."""
    try:
        yield
    except Compacted as error:
        raise exceptions.RevisionCompactedError(error.revision) from error
    except Error as error:
        if error.code == "DEADLINE_EXCEEDED":
            raise exceptions.WatchTimedOut(str(error)) from error
        raise _to_etcd3_exception(error) from error


def _to_etcd3_exception(error: Error) -> Exception:
    if error.code in _EXCEPTION_BY_STATUS:
        return _EXCEPTION_BY_STATUS[error.code](str(error))
    if isinstance(error, Unavailable | OutcomeUnknown):
        return exceptions.ConnectionFailedError(f"etcd connection failed: {error}")
    status = error.code if error.code in Code.__members__ else "UNKNOWN"
    # There is no need to import grpc here: any application that catches grpc.RpcError has already
    # imported it.
    grpc = sys.modules.get("grpc")
    if grpc is None:
        return exceptions.RpcError(Code[status], error.message)
    return _make_rpc_error_class(grpc.RpcError)(grpc.StatusCode[status], error.message)


@cache
def _make_rpc_error_class(base: type[Exception]) -> type[exceptions.RpcError]:
    return type("RpcError", (exceptions.RpcError, base), {"__module__": exceptions.__name__})
