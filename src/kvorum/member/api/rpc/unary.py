"""Functions for methods with one request. They parse the request, call the handler, and convert its
errors to a status."""

from __future__ import annotations

from asyncio import Task
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.server import Call, Method
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import lenient
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.kv.puts import parse_put
from kvorum.member.server.tasks import Tasks, Work

RequestT = TypeVar("RequestT", bound=Message)

_CARDINALITY: Final = "cardinality violation: "

RequestHandler = Callable[[Call, Any, bytes], None]
"""Executes a request. It replies to the call, immediately or later, or raises an `EtcdError`. The
bytes are the request as the client sent it."""


def unary(request_type: type[RequestT], handler: RequestHandler) -> Method:
    """Return a method that takes one request of this type."""
    parse = _parser(request_type)

    def handle(call: Call, message: bytes) -> None:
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
        return request_type.FromString(message)
    except DecodeError as error:
        call.fail(Code.INTERNAL, f"grpc: failed to unmarshal the received message: {error}")
        return None


def answer_while_wanted(tasks: Tasks, call: Call, work: Work) -> Task[None]:
    """Respond to a call with a coroutine, which is cancelled if the call ends first."""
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
                run(request)
            except EtcdError as error:
                fail(call, error)

    def end() -> None:
        if not taken:
            call.fail(Code.INTERNAL, f"{_CARDINALITY}received no request message")

    call.on_message = take
    call.on_end = end
