"""The connection between a member's two processes: messages in both directions, in order.

Each side calls the other one's functions, which `to_server` and `to_sidecar` declare. It either
waits for the result (`request`) or does not (`notify`). All messages of one event loop iteration
are sent together. They consist of Python's basic types and are encoded with ``marshal``, which is
several times as fast as JSON. Both processes run the same code, so there are no versions.

An RPC library would add its memory to both processes.
"""

from __future__ import annotations

import asyncio
import marshal
from collections.abc import Awaitable, Callable, Iterable
from inspect import isawaitable
from itertools import count
from typing import Any, Final, Generic, ParamSpec, TypeVar, cast

from kvorum._common.errors import Code, EtcdError, status_for_exception
from kvorum._common.request_error_log import log_request_error
from kvorum._common.supervision import BackgroundTasks, keep_running

_LENGTH_PREFIX_BYTES: Final = 4
# The kinds of messages.
_NOTIFY, _REQUEST, _RESPONSE, _ERROR, _CANCEL = range(5)

P = ParamSpec("P")
T = TypeVar("T")

Handler = tuple[str, Callable[..., Any]]
"""A result of `RemoteFunction.bind`."""


class RemoteFunction(Generic[P, T]):
    """The name and the signature of a function that one process calls in the other."""

    def __init__(self, name: str) -> None:
        self.name = name

    def bind(self, implementation: Callable[P, T] | Callable[P, Awaitable[T]]) -> Handler:
        """Return the handler for this function. Only `request` awaits a coroutine."""
        return self.name, implementation


class DisconnectedError(
    EtcdError, code=Code.UNAVAILABLE, message="kvorum: this member's sidecar process was restarted"
):
    """Raised by `ProcessConnection.request` if the other process ends before it responds."""


class RemoteError(EtcdError):
    """An error that the other process has returned. Known errors are raised as their own class."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = Code(code)  # type: ignore[misc] # a class variable in all other errors
        self.message = message  # type: ignore[misc]


class ProcessConnection(asyncio.Protocol):
    """One end of the connection. ``handlers`` has the functions that the other end can call.
    ``on_disconnect`` is called when the other process has closed its end."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        handlers: Iterable[Handler],
        on_disconnect: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._handlers = dict(handlers)
        self._on_disconnect = on_disconnect
        self._transport: asyncio.WriteTransport | None = None
        self._outbox: list[tuple[Any, ...]] = []
        self._buffer = bytearray()
        self._request_ids = count(1)
        self._pending_requests: dict[int, asyncio.Future[Any]] = {}
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._handler_tasks: dict[int, asyncio.Task[None]] = {}

    def notify(
        self, function: RemoteFunction[P, None], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call a function of the other process, without waiting for it. This does nothing if the
        process has ended."""
        if self._transport is not None:
            self._send(_NOTIFY, 0, function.name, args)

    async def request(
        self, function: RemoteFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a function of the other process, and return its result. If the caller is canceled,
        so is the function.

        Raises:
            EtcdError: the function has failed, or the process has ended.
        """
        request_id = next(self._request_ids)
        self._send(_REQUEST, request_id, function.name, args)
        future: asyncio.Future[T] = self._loop.create_future()
        self._pending_requests[request_id] = future
        try:
            return await future
        finally:
            if self._pending_requests.pop(request_id, None) is not None and future.cancelled():
                self._send(_CANCEL, request_id)

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that the other process has not accepted yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def _send(self, *message: Any) -> None:
        if self._transport is None:
            raise DisconnectedError
        if not self._outbox:
            self._loop.call_soon(self._flush)
        self._outbox.append(message)

    def _flush(self) -> None:
        messages, self._outbox = self._outbox, []
        if self._transport is not None:
            data = marshal.dumps(messages)
            self._transport.write(len(data).to_bytes(_LENGTH_PREFIX_BYTES, "big") + data)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self.connection_lost(None)

    # Called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _LENGTH_PREFIX_BYTES:
            end = _LENGTH_PREFIX_BYTES + int.from_bytes(buffer[:_LENGTH_PREFIX_BYTES], "big")
            if len(buffer) < end:
                return
            messages = marshal.loads(buffer[_LENGTH_PREFIX_BYTES:end])
            del buffer[:end]
            for message in messages:
                self._dispatch_message(*message)

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is None:
            return
        self._transport = None
        for future in self._pending_requests.values():
            if not future.done():
                future.set_exception(DisconnectedError())
        self._pending_requests.clear()
        for task in self._handler_tasks.values():
            task.cancel()
        self._on_disconnect()

    # Messages

    def _dispatch_message(self, kind: int, request_id: int, *payload: Any) -> None:
        if kind == _NOTIFY:
            name, arguments = payload
            try:
                self._handlers[name](*arguments)
            except Exception as error:
                log_request_error(name, error)
        elif kind == _REQUEST:
            task = self._tasks.spawn(self._handle_request(request_id, *payload))
            self._handler_tasks[request_id] = task
            task.add_done_callback(lambda _: self._handler_tasks.pop(request_id, None))
        elif kind == _CANCEL:
            if request_id in self._handler_tasks:
                self._handler_tasks[request_id].cancel()
        else:
            future = self._pending_requests.pop(request_id, None)
            if future is None or future.done():
                return  # the caller was canceled
            if kind == _RESPONSE:
                future.set_result(payload[0])
            else:
                future.set_exception(_decode_error(*payload))

    async def _handle_request(self, request_id: int, name: str, arguments: tuple[Any, ...]) -> None:
        try:
            result = self._handlers[name](*arguments)
            response: tuple[Any, ...] = (_RESPONSE, request_id, await _await_if_needed(result))
        except EtcdError as error:
            response = (_ERROR, request_id, int(error.code), error.message)
        except Exception as error:
            log_request_error(name, error)
            code, message = status_for_exception(error)
            response = (_ERROR, request_id, int(code), message)
        if self._transport is not None:
            self._send(*response)


async def _await_if_needed(result: Any | Awaitable[Any]) -> Any:
    return await result if isawaitable(result) else result


def _decode_error(code: int, message: str) -> EtcdError:
    error_class = EtcdError.by_message.get(message)
    return RemoteError(code, message) if error_class is None else error_class()
