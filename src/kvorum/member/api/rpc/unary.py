"""Functions for methods with one request. They parse the request, call the handler, and convert its
errors to a status."""

from __future__ import annotations

from asyncio import Event, Task
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.server import Call, Method
from kvorum.common.h2.server.call import REQUEST_COPIES
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import lenient
from kvorum.common.pb.fields import count_fields, layout_of
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.kv.puts import parse_put
from kvorum.member.server.kv.refusals import MAX_OPERATIONS
from kvorum.member.server.tasks import Tasks, Work

RequestT = TypeVar("RequestT", bound=Message)

_CARDINALITY: Final = "cardinality violation: "

MAX_FIELDS: Final = 2_000
"""Maximum number of fields in a request other than a transaction. Each element of a list is one."""
FIELDS_PER_STEP: Final = 10
"""How many fields a transaction may have, on average, for each of the steps that it may have."""
FIELD_MEMORY: Final = 256
"""The bytes for a parsed field, including its share of a transaction's steps."""
TASK_MEMORY: Final = 12288
"""The bytes for a task that serves a call, with its coroutines and futures."""
_FEW_BYTES: Final = 512
"""The fields of a request of this size are not worth counting."""

RequestHandler = Callable[[Call, Any, bytes], None]
"""Executes a request. It replies to the call, immediately or later, or raises an `EtcdError`. The
bytes are the request as the client sent it."""


def check_fields(
    request_type: type[Message], message: bytes, max_steps: int = MAX_OPERATIONS
) -> int:
    """Return how many bytes a request needs for its fields once it is parsed. ``max_steps`` is the
    limit for a transaction.

    Raises:
        errors.TooManyOps, errors.RequestTooLarge: it has too many fields to be parsed.
    """
    if len(message) <= _FEW_BYTES:
        return 0
    layout = layout_of(request_type.DESCRIPTOR)
    if layout.is_flat:
        return 0
    is_txn = request_type is pb.TxnRequest
    most = max_steps * FIELDS_PER_STEP if is_txn else MAX_FIELDS
    count = count_fields(layout, message, most)
    if count > most:
        raise errors.TooManyOps if is_txn else errors.RequestTooLarge
    return count * FIELD_MEMORY


def unary(
    request_type: type[RequestT], handler: RequestHandler, max_steps: int = MAX_OPERATIONS
) -> Method:
    """Return a method that takes one request of this type. ``max_steps`` is for `check_fields`."""
    parse = _parser(request_type)
    is_flat = layout_of(request_type.DESCRIPTOR).is_flat

    def handle(call: Call, message: bytes) -> None:
        if not is_flat and len(message) > _FEW_BYTES:
            try:
                call.reserve(check_fields(request_type, message, max_steps))
            except EtcdError as error:
                fail(call, error)
                return
        try:
            try:
                request = parse(message)
            except DecodeError as error:
                # The C parser rejects deeply nested transactions, but etcd accepts them.
                request = lenient.deeper(request_type, message, error)
        except DecodeError as error:
            call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        try:
            handler(call, request, message)
        except EtcdError as error:
            fail(call, error)

    return Method(handle, streaming=False)


def _parser(request_type: type[Message]) -> Callable[[bytes], Any]:
    if request_type is pb.PutRequest:
        return parse_put
    if not request_type.DESCRIPTOR.fields:
        # For a type without fields, the C parser accepts a field with the number 0, which is
        # malformed. An etcd member that finds this in the log crashes.
        return partial(lenient.decode, request_type, most=lenient.MOST)
    return request_type.FromString


def parse_stream_message(
    call: Call, request_type: type[RequestT], message: bytes
) -> RequestT | None:
    """Parse one message of a stream. If this fails, end the call with an error and return None."""
    try:
        check_fields(request_type, message)
        return request_type.FromString(message)
    except DecodeError as error:
        call.fail(Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}")
    except EtcdError as error:
        fail(call, error)
    return None


def answer_while_wanted(tasks: Tasks, call: Call, work: Work) -> Task[None]:
    """Respond to a call with a coroutine, which is cancelled if the call ends first. Raises
    errors.MemoryBudgetExhausted."""
    try:
        call.add_memory(TASK_MEMORY)
    except EtcdError:
        work.close()
        raise
    task = tasks.answer(call, work)

    def cancel() -> None:
        task.cancel()

    call.on_cancel = cancel
    return task


def one_request(call: Call, request_type: type[RequestT], run: Callable[[RequestT], None]) -> None:
    """Set the callbacks of a call that takes one request and returns a stream. ``run`` may raise an
    `EtcdError`."""
    taken = False

    def take(message: bytes) -> None:
        nonlocal taken
        if taken:
            call.fail(Code.INTERNAL, f"{_CARDINALITY}received multiple request messages")
            # The handler is still working on the first request, and `Call.fail` does not stop it.
            if call.on_cancel is not None:
                call.on_cancel()
            return
        taken = True
        request = parse_stream_message(call, request_type, message)
        if request is not None:
            try:
                call.retain(REQUEST_COPIES * len(message))
                run(request)
            except EtcdError as error:
                fail(call, error)

    def end() -> None:
        if not taken:
            call.fail(Code.INTERNAL, f"{_CARDINALITY}received no request message")

    call.on_message = take
    call.on_end = end


async def until_writable(call: Call, size: int) -> None:
    """Wait until a call can send ``size`` bytes. Cancel this if the call ends."""
    if call.writable(size):
        return
    changed, other = Event(), call.on_writable
    call.on_writable = changed.set
    await changed.wait()
    while not call.writable(size):
        changed.clear()
        await changed.wait()
    call.on_writable = other
    if other is not None:
        other()
