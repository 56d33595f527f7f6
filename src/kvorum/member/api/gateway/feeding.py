"""Pass the messages in a client's JSON to the handler of a stream, a few per turn of the event
loop."""

from __future__ import annotations

import asyncio
from typing import Final

from google.protobuf.message import Message

from kvorum.common.errors import EtcdError
from kvorum.common.h2.server.http import BodySource
from kvorum.common.h2.server.local import LocalCall
from kvorum.common.rounds import client_of
from kvorum.member.api.gateway.answers import Lines, SocketLines
from kvorum.member.api.gateway.jsonpb import JsonError, TooLarge
from kvorum.member.api.gateway.reading import Largest, Messages
from kvorum.member.api.gateway.websocket import SocketReader
from kvorum.member.api.shares import Shares

_AT_ONCE: Final = 16
"""Number of messages to pass on in the same turn in which the body arrived. Most bodies have
one."""


class FirstMessage:
    """Reads a long text in steps until its first message is complete. ``found`` receives the
    message, or the error if the message is invalid."""

    def __init__(self, messages: Messages, loop: asyncio.AbstractEventLoop) -> None:
        self.found: asyncio.Future[bytes] = loop.create_future()
        self._messages = messages

    def step(self) -> bool:
        if self.found.done():
            # The client has disconnected.
            return False
        message = self._messages.next()
        if message is not None:
            self.found.set_result(message)
        # Continue only until the message is complete.
        return message is None

    def fail(self, error: Exception) -> None:
        if not self.found.done():
            self.found.set_exception(error)


class Feeder:
    """Passes the messages of a request body to the call of a stream. It waits while the handler is
    paused, and while the client does not read its responses."""

    def __init__(self, call: LocalCall, outlet: Lines, shares: Shares) -> None:
        self._call = call
        self._outlet = outlet
        self._shares = shares
        self._is_busy = False
        self._messages: Messages | None = None
        call.on_resumed = outlet.on_relieved = self.go_on

    def feed(self, messages: Messages) -> None:
        """Start passing on the messages of a body. They end at the first text that is not a valid
        message."""
        self._messages = messages
        self._is_busy = True
        for _ in range(_AT_ONCE):
            if not self.step():
                return
        self._shares.add(client_of(self._call), self)

    def go_on(self) -> None:
        """Continue after a pause, because the handler accepts messages again or the client has read
        responses."""
        if not self._is_busy and not self._call.done:
            self._is_busy = True
            self._shares.add(client_of(self._call), self)

    def step(self) -> bool:
        call = self._call
        ready = not call.done and not call.paused and self._outlet.takes_more
        self._is_busy = ready and self._advance()
        return self._is_busy

    def fail(self, error: Exception) -> None:
        self._call.broken(error)

    def _advance(self) -> bool:
        """Pass the next message to the handler, or signal the end of the stream."""
        messages = self._messages
        if messages is None:
            return False
        try:
            message = messages.next()
        except (JsonError, EtcdError) as error:
            self._refuse(error)
            return False
        if message is not None:
            self._give(message)
        elif messages.ended:
            self._messages = None
            self._text_ended()
        return True

    def _give(self, message: bytes) -> None:
        self._call.feed_messages((message,), end=False)

    def _refuse(self, error: JsonError | EtcdError) -> None:
        """End the stream at a text that is not a valid message. As in etcd, the handler does not
        see an error. Only a message that is too large fails the whole call, as over gRPC."""
        if isinstance(error, TooLarge):
            self._messages = None
            self._call.abandon(error.code, str(error))
        else:
            self._end()

    def _text_ended(self) -> None:
        self._end()

    def _end(self) -> None:
        self._messages = None
        self._call.feed_messages((), end=True)


class SocketFeeder(Feeder):
    """Passes the messages of a WebSocket to the call of a stream. Each text message may contain
    several. After the first invalid one, the rest is ignored."""

    def __init__(
        self,
        call: LocalCall,
        outlet: SocketLines,
        shares: Shares,
        kind: type[Message],
        *,
        largest: Largest,
    ) -> None:
        super().__init__(call, outlet, shares)
        self._socket = outlet
        self._source: BodySource = outlet.source
        self._kind = kind
        self._largest = largest
        self._reader = SocketReader(largest.text)
        self._is_deaf = False
        self._source.on_ready = self.go_on

    def step(self) -> bool:
        more = super().step()
        self._source.kept = self._reader.held
        if self._messages is not None:
            self._source.kept += self._messages.memory
        return more

    def _advance(self) -> bool:
        """Do one step: continue with the current text, or else read the next frame, or else read
        the bytes that have arrived."""
        if self._messages is not None:
            super()._advance()
            # Continue even after an invalid text, because the client's ping and close frames still
            # need a response.
            return True
        reader = self._reader
        if not reader.step():
            data = self._source.read()
            reader.feed(data)
            return bool(data)
        if reader.reply:
            self._socket.send_frame(reader.reply)
        if reader.closed:
            self._call.reset(0)
            self._socket.close()
        elif reader.message is not None and not self._is_deaf:
            self._begin(reader.message)
        return not reader.closed

    def _begin(self, text: bytes) -> None:
        try:
            self._messages = Messages(self._kind, text, self._largest)
        except JsonError as error:
            self._refuse(error)

    def _text_ended(self) -> None:
        """Do nothing, because more messages may follow on a WebSocket."""

    def _end(self) -> None:
        self._is_deaf = True
        super()._end()


class FirstFeeder(SocketFeeder):
    """For methods that take one request and return a stream: the first message is the request, and
    all later ones are ignored."""

    def _give(self, message: bytes) -> None:
        self._is_deaf, self._messages = True, None
        self._call.feed_messages((message,), end=True)

    def _refuse(self, error: JsonError | EtcdError) -> None:
        self._is_deaf, self._messages = True, None
        self._call.reset(0)
        self._socket.refuse(error)
