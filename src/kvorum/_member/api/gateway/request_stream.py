"""Pass the messages in a client's JSON to a stream handler, a few per event loop iteration."""

from __future__ import annotations

import asyncio
from typing import Final

from google.protobuf.message import Message

from kvorum._common.errors import EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.scheduler import FairScheduler
from kvorum._member.api.gateway.incremental_decode import JsonMessageDecoder, RequestLimits
from kvorum._member.api.gateway.jsonpb import JsonError, MessageTooLargeError
from kvorum._member.api.gateway.responses import JsonLinesSink, WebSocketSink
from kvorum._member.api.gateway.websocket import WebSocketReader
from kvorum._wire.http2.server.http_messages import RequestBodyStream
from kvorum._wire.http2.server.inprocess_call import InProcessCall

_MAX_INLINE_MESSAGES: Final = 16
"""Number of messages to deliver in the event loop iteration in which the body arrived. Most bodies
have one."""


class FirstJsonMessageReader:
    """Reads a long text in steps until its first message is complete. ``future`` receives the
    message, or the error if the message is invalid."""

    def __init__(self, decoder: JsonMessageDecoder, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[bytes] = loop.create_future()
        self._decoder = decoder

    def step(self) -> bool:
        if self.future.done():
            # The client has disconnected.
            return False
        message = self._decoder.decode_next()
        if message is not None:
            self.future.set_result(message)
        # Continue only until the message is complete.
        return message is None

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class RequestStreamFeeder:
    """Passes the messages of a request body to the call of a stream. It waits while the handler is
    paused, and while the client does not read its responses."""

    def __init__(self, call: InProcessCall, sink: JsonLinesSink, scheduler: FairScheduler) -> None:
        self._call = call
        self._sink = sink
        self._scheduler = scheduler
        self._is_scheduled = False
        self._decoder: JsonMessageDecoder | None = None
        call.on_resumed = sink.on_drained = self.resume

    def feed(self, decoder: JsonMessageDecoder) -> None:
        """Start passing on the messages of a body. They end at the first text that is not a valid
        message."""
        self._decoder = decoder
        self._is_scheduled = True
        for _ in range(_MAX_INLINE_MESSAGES):
            if not self.step():
                return
        self._scheduler.add(identify_client(self._call), self)

    def resume(self) -> None:
        """Continue after a pause, because the handler accepts messages again or the client has read
        responses."""
        if not self._is_scheduled and not self._call.done:
            self._is_scheduled = True
            self._scheduler.add(identify_client(self._call), self)

    def step(self) -> bool:
        call = self._call
        ready = not call.done and not call.paused and self._sink.is_writable
        self._is_scheduled = ready and self._feed_next()
        return self._is_scheduled

    def fail(self, error: Exception) -> None:
        self._call.fail_with_internal_error(error)

    def _feed_next(self) -> bool:
        """Pass the next message to the handler, or signal the end of the stream."""
        decoder = self._decoder
        if decoder is None:
            return False
        try:
            message = decoder.decode_next()
        except (JsonError, EtcdError) as error:
            self._on_invalid_message(error)
            return False
        if message is not None:
            self._deliver_message(message)
        elif decoder.ended:
            self._decoder = None
            self._on_text_end()
        return True

    def _deliver_message(self, message: bytes) -> None:
        self._call.feed_messages((message,), end=False)

    def _on_invalid_message(self, error: JsonError | EtcdError) -> None:
        """End the stream at a text that is not a valid message. As in etcd, the handler does not
        see an error. Only a message that is too large fails the whole call, as over gRPC."""
        if isinstance(error, MessageTooLargeError):
            self._decoder = None
            self._call.reject_request(error.code, str(error))
        else:
            self._end_stream()

    def _on_text_end(self) -> None:
        self._end_stream()

    def _end_stream(self) -> None:
        self._decoder = None
        self._call.feed_messages((), end=True)


class WebSocketRequestFeeder(RequestStreamFeeder):
    """Passes the messages of a WebSocket to the call of a stream. Each text message may contain
    several. After the first invalid one, the rest is ignored."""

    def __init__(
        self,
        call: InProcessCall,
        sink: WebSocketSink,
        scheduler: FairScheduler,
        message_type: type[Message],
        *,
        limits: RequestLimits,
    ) -> None:
        super().__init__(call, sink, scheduler)
        self._socket = sink
        self._source: RequestBodyStream = sink.source
        self._message_type = message_type
        self._limits = limits
        self._reader = WebSocketReader(limits.json_bytes)
        self._ignores_messages = False
        self._source.on_ready = self.resume

    def step(self) -> bool:
        has_more = super().step()
        self._source.unprocessed_bytes = self._reader.buffered_bytes
        if self._decoder is not None:
            self._source.unprocessed_bytes += self._decoder.memory_bytes
        return has_more

    def _feed_next(self) -> bool:
        """Do one step: continue with the current text, or else read the next frame, or else read
        the bytes that have arrived."""
        if self._decoder is not None:
            super()._feed_next()
            # Continue even after an invalid text, because the client's ping and close frames still
            # need a response.
            return True
        reader = self._reader
        if not reader.step():
            data = self._source.read()
            reader.feed(data)
            return bool(data)
        if reader.reply:
            self._socket.send_control_frame(reader.reply)
        if reader.closed:
            self._call.on_reset(0)
            self._socket.close()
        elif reader.message is not None and not self._ignores_messages:
            self._start_decoding(reader.message)
        return not reader.closed

    def _start_decoding(self, text: bytes) -> None:
        try:
            self._decoder = JsonMessageDecoder(self._message_type, text, self._limits)
        except JsonError as error:
            self._on_invalid_message(error)

    def _on_text_end(self) -> None:
        """Do nothing, because more messages may follow on a WebSocket."""

    def _end_stream(self) -> None:
        self._ignores_messages = True
        super()._end_stream()


class WebSocketSingleRequestFeeder(WebSocketRequestFeeder):
    """For methods that take one request and return a stream: the first message is the request, and
    all later ones are ignored."""

    def _deliver_message(self, message: bytes) -> None:
        self._ignores_messages, self._decoder = True, None
        self._call.feed_messages((message,), end=True)

    def _on_invalid_message(self, error: JsonError | EtcdError) -> None:
        self._ignores_messages, self._decoder = True, None
        self._call.on_reset(0)
        self._socket.close_with_error(error)
