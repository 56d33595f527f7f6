"""``export`` and ``import``, which use JSON or YAML files that people can read and edit.

`kvorum._cli.framework.key_export` writes these files, and `kvorum._cli.ctl.import_file` reads them.

``import`` chooses the format by the extension ``.json``, ``.yaml`` or ``.yml``. Any other file, and
standard input, is JSON if it starts with a brace, and otherwise YAML.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from math import ceil
from pathlib import Path
from typing import Final

from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.error_messages import to_command_error, to_partial_write_error
from kvorum._cli.ctl.import_file import describe_key, parse_import_file
from kvorum._cli.ctl.pagination import iter_range_pages
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError, escape_braces
from kvorum._cli.framework.key_export import check_export_format, export_key_values
from kvorum._cli.framework.progress_bar import ProgressBar
from kvorum._common.errors import PermissionDenied
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.types import KeyValuePair
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.client.errors import AccessDenied, Error, InvalidRequest
from kvorum.client.operations.batches import Batches, is_oversized
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, RETRYABLE_TXN, STATUS

_PAGE_BYTES: Final = 4096
_RECORD_OVERHEAD_BYTES: Final = 64
"""What the database stores with each key and value: revisions, lengths and a checksum."""


def run_export(invocation: Invocation) -> int:
    args = require_args(invocation, 0, 1, "export accepts at most one prefix")
    check_export_format(invocation["as"])
    prefix = encode_arg(args[0]) if args else b""

    def iter_key_values() -> Iterator[mvccpb.KeyValue]:
        # In a terminal, the keys themselves show the progress.
        bar = ProgressBar("keys", "") if not sys.stdout.isatty() else None
        for page in iter_range_pages(Connection(invocation), prefix):
            yield from page.kvs
            if bar:
                # `count` includes this page and all later keys.
                bar.advance(len(page.kvs), page.count - len(page.kvs))
        if bar:
            bar.close()

    return export_key_values(invocation, prefix, iter_key_values())


# --- import -------------------------------------------------------------------------------------


def run_import(invocation: Invocation) -> int:
    args = require_args(invocation, 0, 1, "import accepts at most one file")
    name = args[0] if args else "-"
    pairs = parse_import_file(_read_file(name), name, encode_arg(invocation["prefix"]))
    connection = Connection(invocation, limits_requests=False)
    _check_quota(connection, pairs)
    batches = _check_batches(invocation, connection, pairs)
    with closing(ProgressBar("keys", "")) as bar:
        for batch in batches:
            try:
                # This is retried, because writing the same values twice is harmless.
                connection.request(RETRYABLE_TXN, pb.TxnRequest(success=batch))
            except Error as error:
                raise to_partial_write_error(error, invocation, bar.done, len(pairs)) from None
            bar.advance(len(batch), len(pairs) - bar.done - len(batch))
    sys.stdout.write(f"{len(pairs)} keys written\n")
    return 0


def _read_file(name: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if name == "-" else Path(name).read_bytes()
    except OSError as error:
        raise CommandError(f"cannot read {name}: {error.strerror}", EXIT_BAD_ARGS) from None


def _check_quota(connection: Connection, pairs: list[KeyValuePair]) -> None:
    """Raise `CommandError` if the keys cannot fit, because filling the database would also stop the
    writes of all other clients."""
    try:
        status = connection.request(STATUS, pb.StatusRequest())
    except AccessDenied:
        return
    size = sum(_estimate_stored_bytes(key, value) for key, value in pairs)
    free = max(0, status.dbSizeQuota - status.dbSizeInUse)
    # etcd 3.5 does not report its quota.
    if status.dbSizeQuota > 0 and size > free:
        raise CommandError(
            f"the keys need about {format_byte_size(size)}, but only {format_byte_size(free)} of"
            " the quota are free. Raise the quota, or free some space. Nothing was changed"
        )


def _estimate_stored_bytes(key: bytes, value: bytes) -> int:
    """Small records share a page of the database, and large ones take whole pages."""
    record = len(key) + len(value) + _RECORD_OVERHEAD_BYTES
    if record > _PAGE_BYTES:
        return ceil(record / _PAGE_BYTES) * _PAGE_BYTES
    return _PAGE_BYTES // (_PAGE_BYTES // record)


def _check_batches(
    invocation: Invocation, connection: Connection, pairs: list[KeyValuePair]
) -> list[list[pb.RequestOp]]:
    """Return the writes in batches that the server accepts, without writing anything.

    Only the server knows its limits and the user's permissions. It checks them for both branches of
    a transaction, and without a condition, it never executes the second one.
    """
    puts = (pb.RequestOp(request_put=pb.PutRequest(key=key, value=value)) for key, value in pairs)
    pending = deque(
        Batches(puts, size_of=pb.RequestOp.ByteSize, key_of=lambda op: op.request_put.key)
    )
    accepted = []
    with closing(ProgressBar("keys checked", "")) as bar:
        while pending:
            batch = pending.popleft()
            try:
                connection.request(IDEMPOTENT_TXN, pb.TxnRequest(failure=batch))
            except (InvalidRequest, AccessDenied) as error:
                pending.extendleft(reversed(_split_refused_batch(invocation, batch, error)))
            else:
                accepted.append(batch)
                bar.advance(len(batch), len(pairs) - bar.done - len(batch))
    return accepted


def _split_refused_batch(
    invocation: Invocation, batch: list[pb.RequestOp], error: Error
) -> list[list[pb.RequestOp]]:
    """Return two halves to try instead. Raises `CommandError` once a single key is refused."""
    if not (is_oversized(error) or error.message == PermissionDenied.message):
        raise error
    if len(batch) == 1:
        key = escape_braces(describe_key(batch[0].request_put.key))
        template = f"cannot write {key}: {{}}. Nothing was changed"
        raise to_command_error(error, invocation, template) from None
    middle = len(batch) // 2
    return [batch[:middle], batch[middle:]]
