"""Stands between the clients and the member, and sees each request of every thread and task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, ClassVar, Final

import pytest

from harness.faults.clock import clock
from harness.faults.leases import Leases
from harness.faults.store import Store
from harness.polling import HANG_SECONDS
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import rpc_methods as rpc
from kvorum.client.aio.transport import Transport as AsyncTransport
from kvorum.client.blocking.transport import Transport
from kvorum.client.plan import (
    KEEP_STREAM_OPEN,
    Metadata,
    PipelinedCall,
    Plan,
    RpcAttemptStep,
    SleepStep,
)
from kvorum.client.session import SharedConnectionState

MOMENT: Final = SleepStep(0.001)
"""Time passes only when all threads wait. So this lets the others do all that they can."""
_REQUEST_SECONDS: Final = 0.0005
_ETCD_CATCH_UP_SECONDS: Final = 0.25
"""etcd sends past events only every 0.1 seconds, and looks idle until then."""
_PUTS: Final = frozenset({"put", "LeaseGrant"})
_WRITES: Final = _PUTS | {"delete_range", "LeaseRevoke"}


class Message:
    """What a client asks the member to do."""

    def __init__(self, path: str, body: bytes) -> None:
        self.path, self.body = path, body

    @cached_property
    def actions(self) -> list[tuple[str, bytes]]:
        """The kind and the key of each operation, in either branch of a transaction."""
        if self.path == rpc.TXN.path:
            return list(_list_actions(pb.TxnRequest.FromString(self.body)))
        kinds = {rpc.PUT.path: "put", rpc.DELETE.path: "delete_range", rpc.RANGE.path: "range"}
        if self.path in kinds:  # all three start with the key
            return [(kinds[self.path], pb.PutRequest.FromString(self.body).key)]
        return [(self.path.rpartition("/")[2], b"")]

    @property
    def needs_space(self) -> bool:
        return any(kind in _PUTS for kind, _ in self.actions)

    @property
    def needs_role(self) -> bool:
        """Only keys need a permission, which includes those that a revocation deletes."""
        return "KV/" in self.path or self.path == rpc.LEASE_REVOKE.path


def _list_actions(txn: pb.TxnRequest) -> Iterator[tuple[str, bytes]]:
    for op in (*txn.success, *txn.failure):
        for field, request in op.ListFields():
            if field.name == "request_txn":
                yield from _list_actions(request)
            else:
                yield field.name.removeprefix("request_"), request.key


class Request:
    """One attempt of a client, which may have a second message as its companion."""

    def __init__(self, who: str, step: RpcAttemptStep) -> None:
        self.who, self.step = who, step
        self.message = Message(step.path, step.message)
        self.companion: Message | None = None
        if isinstance(step.companion, PipelinedCall) and step.companion.response is None:
            self.companion = Message(step.companion.path, step.companion.message)
        self.actions = [*(self.companion.actions if self.companion else ()), *self.message.actions]
        self.writes = any(kind in _WRITES for kind, _ in self.actions)
        self.needs_space = any(kind in _PUTS for kind, _ in self.actions)
        self.is_stream = step.path == rpc.WATCH.path or step.response_count != 1
        self.response: Any = None
        self.companion_response: bytes | None = None

    def __str__(self) -> str:
        actions = (f"{kind} {repr(key.partition(b'/')[2])[2:-1]}" for kind, key in self.actions)
        return ", ".join(action.strip() for action in actions)[:300]


class Network:
    """The connections of one trial. ``on_request`` may interfere before a request is delivered."""

    current: ClassVar[Network | None] = None

    def __init__(
        self,
        store: Store,
        leases: Leases,
        token: Metadata,
        on_request: Callable[[Request], Plan[None]],
    ) -> None:
        self.senders: dict[int, str] = {}
        """By port. A process that is not listed has been killed."""
        self.refuse: Callable[[Message], RpcError | None] | None = None
        """Returns the error, if any, that a message of ``me`` gets."""
        self.is_down = False
        self._store, self._leases, self._token, self._on_request = store, leases, token, on_request
        self._stream_breakers: list[Callable[[], object]] = []

    @classmethod
    @contextmanager
    def install(cls) -> Iterator[None]:
        def wrap(run: Callable[..., Any]) -> Callable[..., Any]:
            def run_through_network(transport: Any, plan: Plan[Any], **options: Any) -> Any:
                network, port = cls.current, transport.session.endpoint.url.port
                if network is not None and port in network._store.ports:
                    plan = network._intercept(port, plan)
                return run(transport, plan, **options)

            return run_through_network

        with pytest.MonkeyPatch.context() as patch:
            for transport in (Transport, AsyncTransport):
                patch.setattr(transport, "run", wrap(transport.run))
            # Each process must keep to its port.
            patch.setattr(SharedConnectionState, "_discover_endpoints", lambda *_: iter(()))
            yield

    def _intercept(self, port: int, plan: Plan[Any]) -> Plan[Any]:
        try:
            step = next(plan)
            while True:
                try:
                    is_request = isinstance(step, RpcAttemptStep)
                    response = (yield from self._send(port, step)) if is_request else (yield step)
                except RpcError as error:
                    step = plan.throw(error)
                else:
                    step = plan.send(response)
        except StopIteration as stop:
            return stop.value
        finally:
            plan.close()

    def _send(self, port: int, step: RpcAttemptStep) -> Plan[Any]:
        while self.is_down:
            yield MOMENT
        self._check_alive(port)
        request = Request(self.senders[port], step)
        clock.tick(_REQUEST_SECONDS)
        yield from self._on_request(request)
        self._check_alive(port)
        try:
            yield from self.deliver(request)
        finally:
            if request.companion_response is not None:
                step.companion.response = request.companion_response
        return request.response

    def _check_alive(self, port: int) -> None:
        if port not in self.senders:
            raise RuntimeError("the client is closed")  # the quickest way to end its threads

    def deliver(self, request: Request) -> Plan[None]:
        """Get the member's response, unless the request has it already. Raises RpcError."""
        yield from self.deliver_companion(request)
        if request.response is None:
            request.response = yield from self._exchange(request, request.message)

    def deliver_companion(self, request: Request) -> Plan[None]:
        companion, request.companion = request.companion, None
        if companion is not None:
            with suppress(RpcError):
                request.companion_response = yield from self._exchange(request, companion)

    def _exchange(self, request: Request, message: Message) -> Plan[Any]:
        if request.who == "me" and self.refuse and (error := self.refuse(message)):
            raise error
        step = request.step._replace(
            path=message.path,
            message=self._leases.translate_request(message.path, message.body),
            metadata=request.step.metadata + self._token,
            companion=None,
        )
        if request.is_stream:
            return (yield from self._open_stream(step))
        clock.stay_busy(message)
        try:
            raw = yield step._replace(timeout=HANG_SECONDS)
        finally:
            clock.stay_busy(message, 0)
        return self._leases.translate_response(request.who, message.path, message.body, raw)

    def _open_stream(self, step: RpcAttemptStep) -> Plan[Any]:
        """The member may have nothing to send, so the clock cannot wait for the response."""
        reason = object()
        clock.stay_busy(reason, _ETCD_CATCH_UP_SECONDS if self._store.is_etcd else 0)
        response = yield step
        if step.response_count != KEEP_STREAM_OPEN:
            clock.stay_busy(reason, 0)
            return response
        call, raw = response
        start = pb.WatchRequest.FromString(step.message).create_request.start_revision
        if not 0 < start <= pb.WatchResponse.FromString(raw).header.revision:
            clock.stay_busy(reason, 0)
        if loop := asyncio._get_running_loop():
            self._stream_breakers.append(partial(loop.call_soon_threadsafe, call.cancel))
        else:
            self._stream_breakers.append(call.interrupt)
        return response

    def break_streams(self) -> None:
        while self._stream_breakers:
            with suppress(RuntimeError):  # its event loop is closed
                self._stream_breakers.pop()()
