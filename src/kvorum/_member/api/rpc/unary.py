"""Functions for methods with one request. They parse the request, call the handler, and convert its
errors to a status."""

from __future__ import annotations

from asyncio import Event, Task
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.request_error_log import log_request_error
from kvorum._member.server.consensus.proposer import abort_with_internal_error, send_error
from kvorum._member.server.kv.request_limits import MAX_TOTAL_TXN_OPS
from kvorum._member.server.kv.request_parser import (
    KINDS_BY_MESSAGE_TYPE,
    from_message,
    parse_canonical,
)
from kvorum._member.server.kv.request_types import KvRequest
from kvorum._member.server.task_manager import TaskCoroutine, TaskManager
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.http2.server.call_memory import REQUEST_COPIES
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import lenient_decoder
from kvorum._wire.pb.field_count import count_fields, get_message_layout

RequestT = TypeVar("RequestT", bound=Message)

_CARDINALITY_ERROR_PREFIX: Final = "cardinality violation: "

MAX_FIELDS: Final = 2_000
"""Maximum number of fields in a request other than a transaction. Each element of a list is one."""
MAX_FIELDS_PER_TXN_STEP: Final = 10
"""The field limit of a transaction is this number times the maximum number of steps."""
FIELD_MEMORY_BYTES: Final = 256
"""Memory used by a parsed field, including its share of a transaction's steps."""
TASK_MEMORY_BYTES: Final = 12288
"""Memory used by a task that serves a call, including its coroutines and futures."""
_SMALL_REQUEST_BYTES: Final = 512
"""The fields of a request of this size are not worth counting."""
_SMALL_TXN_STEPS: Final = 16
"""Neither are those of a transaction with this many steps, however large its values are."""

RequestHandler = Callable[[ServerCall, Any, bytes], None]
"""Executes a request. It replies to the call, immediately or later, or raises an `EtcdError`. The
bytes are the request as the client sent it. Puts, deletes and transactions arrive as a `KvRequest`,
and all other requests as messages. A transaction that is too large to be parsed at once is None."""


def check_field_count(
    request_type: type[Message], message: bytes, max_steps: int = MAX_TOTAL_TXN_OPS
) -> int:
    """Return how many bytes a request needs for its fields once it is parsed. ``max_steps`` is the
    limit for a transaction.

    Raises:
        errors.TooManyOps, errors.RequestTooLarge: it has too many fields to be parsed.
    """
    if len(message) <= _SMALL_REQUEST_BYTES:
        return 0
    layout = get_message_layout(request_type.DESCRIPTOR)
    if layout.is_flat:
        return 0
    is_txn = request_type is pb.TxnRequest
    max_fields = max_steps * MAX_FIELDS_PER_TXN_STEP if is_txn else MAX_FIELDS
    count = count_fields(layout, message, max_fields)
    if count > max_fields:
        raise errors.TooManyOps if is_txn else errors.RequestTooLarge
    return count * FIELD_MEMORY_BYTES


def make_unary_method(
    request_type: type[RequestT], handler: RequestHandler, max_steps: int = MAX_TOTAL_TXN_OPS
) -> GrpcMethod:
    """Return a method that takes one request of this type. ``max_steps`` is for
    `check_field_count`."""
    parse = _select_parser(request_type)
    layout = get_message_layout(request_type.DESCRIPTOR)
    kv_kind = KINDS_BY_MESSAGE_TYPE.get(request_type, "")

    def count_and_parse(call: ServerCall, message: bytes) -> Any:
        if not layout.is_flat and len(message) > _SMALL_REQUEST_BYTES:
            call.memory.add(check_field_count(request_type, message, max_steps))
        if kv_kind and (canonical := parse_canonical(kv_kind, message, max_steps)) is not None:
            return canonical
        try:
            request = parse(message)
        except DecodeError as error:
            # The C parser rejects deeply nested transactions, but etcd accepts them.
            request = lenient_decoder.decode_deeply_nested(request_type, message, error)
        return from_message(request, max_steps) if kv_kind else request

    def parse_and_handle(call: ServerCall, message: bytes) -> None:
        try:
            request: Any = _parse_small_kv_request(kv_kind, message) if kv_kind else None
            if request is None:
                request = count_and_parse(call, message)
        except errors.TooManyOps:
            request = None
        except EtcdError as error:
            send_error(call, error)
            return
        except DecodeError as error:
            call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        try:
            handler(call, request, message)
        except EtcdError as error:
            send_error(call, error)

    return GrpcMethod(parse_and_handle, streaming=False)


def _parse_small_kv_request(kind: str, message: bytes) -> KvRequest | None:
    try:
        return parse_canonical(kind, message, _SMALL_TXN_STEPS)
    except errors.TooManyOps:
        return None


def _select_parser(request_type: type[Message]) -> Callable[[bytes], Any]:
    if not request_type.DESCRIPTOR.fields:
        # For a type without fields, the C parser accepts a field with the number 0, which is
        # malformed. An etcd member that finds this in the log crashes.
        return partial(
            lenient_decoder.decode_leniently,
            request_type,
            max_fields=lenient_decoder.MAX_CLIENT_FIELDS,
        )
    return request_type.FromString


def parse_stream_message(
    call: ServerCall, request_type: type[RequestT], message: bytes
) -> RequestT | None:
    """Parse one message of a stream. If this fails, end the call with an error and return None."""
    try:
        check_field_count(request_type, message)
        return request_type.FromString(message)
    except DecodeError as error:
        call.fail(Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}")
    except EtcdError as error:
        send_error(call, error)
    return None


def spawn_cancelable_handler(
    tasks: TaskManager, call: ServerCall, coro: TaskCoroutine
) -> Task[None]:
    """Respond to a call with a coroutine, which is cancelled if the call ends first. Raises
    errors.MemoryBudgetExhausted."""
    try:
        call.memory.add(TASK_MEMORY_BYTES, may_refuse=False)
    except EtcdError:
        coro.close()
        raise
    task = tasks.spawn_request_handler(call, coro)

    def on_cancel() -> None:
        task.cancel()

    call.on_cancel = on_cancel
    return task


def expect_single_request(
    call: ServerCall, request_type: type[RequestT], handler: Callable[[RequestT], None]
) -> None:
    """Set the callbacks of a call that takes one request and returns a stream. ``handler`` may
    raise an `EtcdError`."""
    received = False

    def on_message(message: bytes) -> None:
        nonlocal received
        if received:
            call.fail(
                Code.INTERNAL, f"{_CARDINALITY_ERROR_PREFIX}received multiple request messages"
            )
            # The handler is still working on the first request, and `ServerCall.fail` does not stop
            # it.
            if call.on_cancel is not None:
                call.on_cancel()
            return
        received = True
        request = parse_stream_message(call, request_type, message)
        if request is not None:
            try:
                call.memory.add(REQUEST_COPIES * len(message))
                handler(request)
            except EtcdError as error:
                send_error(call, error)

    def on_end() -> None:
        if not received:
            call.fail(Code.INTERNAL, f"{_CARDINALITY_ERROR_PREFIX}received no request message")

    call.on_message = on_message
    call.on_end = on_end


async def wait_until_writable(call: ServerCall, size: int) -> None:
    """Wait until a call can send ``size`` bytes. Cancel this if the call ends."""
    if call.can_write(size):
        return
    changed, previous_callback = Event(), call.on_writable
    call.on_writable = changed.set
    await changed.wait()
    while not call.can_write(size):
        changed.clear()
        await changed.wait()
    call.on_writable = previous_callback
    if previous_callback is not None:
        previous_callback()


def fail_call(call: ServerCall, context: str, error: Exception) -> None:
    """End a call with an error. If that is unexpected, log it with ``context``."""
    if isinstance(error, EtcdError):
        send_error(call, error)
    else:
        abort_with_internal_error(call, context, error, log_request_error)
