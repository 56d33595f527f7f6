"""The connection between a member's two processes: messages in both directions, in order.

Each side calls named functions of the other one, and either waits for the result (`ask`) or does
not (`tell`). All messages of one turn of the event loop are sent together. They consist of Python's
basic types and are encoded with ``marshal``, which is several times as fast as JSON. Both processes
run the same code, so there are no versions to consider.
"""

from __future__ import annotations

import asyncio
import marshal
from collections.abc import Awaitable, Callable, Mapping
from inspect import isawaitable
from itertools import count
from typing import Any, Final, cast

from kvorum.common.errors import Code, EtcdError, status_for_exception
from kvorum.common.failures import log_failure

_SIZE: Final = 4
# The kinds of messages.
_TELL, _ASK, _ANSWER, _REFUSE, _CANCEL = range(5)

Function = Callable[..., Any]
"""Handles a message. The result can be a coroutine."""


class Disconnected(
    EtcdError, code=Code.UNAVAILABLE, message="kvorum: this member's sidecar process was restarted"
):
    """Raised by `ProcessConnection.ask` if the other process ends before it has answered."""


class RemoteError(EtcdError):
    """An error that the other process has returned. Known errors are raised as their own class."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = Code(code)  # type: ignore[misc] # a class variable in all other errors
        self.message = message  # type: ignore[misc]


class ProcessConnection(asyncio.Protocol):
    """One end of the connection. ``handlers`` has the functions that the other end can call, by
    name. ``lost`` is called when the other process has closed its end."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        handlers: Mapping[str, Function],
        lost: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._handlers = handlers
        self._lost = lost
        self._transport: asyncio.WriteTransport | None = None
        self._unsent: list[tuple[Any, ...]] = []
        self._received = bytearray()
        self._numbers = count(1)
        self._asked: dict[int, asyncio.Future[Any]] = {}
        self._answering: dict[int, asyncio.Task[None]] = {}

    def tell(self, name: str, *arguments: Any) -> None:
        """Call a function of the other process, without waiting for it. This does nothing if the
        process has ended."""
        if self._transport is not None:
            self._send(_TELL, 0, name, arguments)

    async def ask(self, name: str, *arguments: Any) -> Any:
        """Call a function of the other process, and return its result. If the caller is canceled,
        so is the function.

        Raises:
            EtcdError: the function has failed, or the process has ended.
        """
        number = next(self._numbers)
        self._asked[number] = answer = self._loop.create_future()
        self._send(_ASK, number, name, arguments)
        try:
            return await answer
        finally:
            if self._asked.pop(number, None) is not None and answer.cancelled():
                self._send(_CANCEL, number)

    @property
    def unsent(self) -> int:
        """The number of bytes that the other process has not accepted yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def _send(self, *message: Any) -> None:
        if self._transport is None:
            raise Disconnected
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(message)

    def _flush(self) -> None:
        messages, self._unsent = self._unsent, []
        if self._transport is not None:
            data = marshal.dumps(messages)
            self._transport.write(len(data).to_bytes(_SIZE, "big") + data)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self.connection_lost(None)

    # Called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= _SIZE:
            end = _SIZE + int.from_bytes(received[:_SIZE], "big")
            if len(received) < end:
                return
            messages = marshal.loads(received[_SIZE:end])
            del received[:end]
            for message in messages:
                self._handle(*message)

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is None:
            return
        self._transport = None
        for answer in self._asked.values():
            if not answer.done():
                answer.set_exception(Disconnected())
        self._asked.clear()
        for task in self._answering.values():
            task.cancel()
        self._lost()

    # Messages

    def _handle(self, kind: int, number: int, *content: Any) -> None:
        if kind == _TELL:
            name, arguments = content
            try:
                self._handlers[name](*arguments)
            except Exception as error:
                log_failure(name, error)
        elif kind == _ASK:
            task = self._loop.create_task(self._answer(number, *content))
            self._answering[number] = task
            task.add_done_callback(lambda _: self._answering.pop(number, None))
        elif kind == _CANCEL:
            if number in self._answering:
                self._answering[number].cancel()
        else:
            answer = self._asked.pop(number, None)
            if answer is None or answer.done():
                return  # the caller was canceled
            if kind == _ANSWER:
                answer.set_result(content[0])
            else:
                answer.set_exception(_error(*content))

    async def _answer(self, number: int, name: str, arguments: tuple[Any, ...]) -> None:
        try:
            result = self._handlers[name](*arguments)
            answer: tuple[Any, ...] = (_ANSWER, number, await _finished(result))
        except EtcdError as error:
            answer = (_REFUSE, number, int(error.code), error.message)
        except Exception as error:
            log_failure(name, error)
            code, message = status_for_exception(error)
            answer = (_REFUSE, number, int(code), message)
        if self._transport is not None:
            self._send(*answer)


async def _finished(result: Any | Awaitable[Any]) -> Any:
    return await result if isawaitable(result) else result


def _error(code: int, message: str) -> EtcdError:
    known = EtcdError.by_message.get(message)
    return RemoteError(code, message) if known is None else known()
