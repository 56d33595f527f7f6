"""Concurrent clients that write, read, watch and use leases until the server crashes. Most of them
send the same requests as the clients of the chaos tests and the simulation."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

from harness.grpc_client import (
    COMPACT,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    GrpcClient,
    RpcMethod,
)
from harness.history import History
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Delete, Get, Put, Request, Revoke, Txn
from sim.history_proto_conversion import encode_request
from sim.request_generator import RequestGenerator
from tests.e2e.crash.history_checks import LEASE_TTL_SECONDS, ExpectedLeases

JOIN_TIMEOUT_SECONDS: Final = 30.0
RPC_TIMEOUT_SECONDS: Final = 10.0
KEY_COUNT: Final = 100

_AMBIGUOUS_CODES: Final = frozenset(
    {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL", "RESOURCE_EXHAUSTED"}
)
"""A request that fails with one of these status codes may or may not have been applied."""


@dataclass
class Epoch:
    """What the clients do between two crashes."""

    endpoint: str
    history: History
    leases: ExpectedLeases
    compacted: int
    """The revision of the last acknowledged compaction."""
    compact_requested: int
    ack_count: int = 0
    stop_event: threading.Event = field(default_factory=threading.Event)
    _progress: threading.Condition = field(default_factory=threading.Condition)
    _clients: list[Future[None]] = field(default_factory=list)

    def start_client(self, state: ClientState) -> None:
        pool = ThreadPoolExecutor(1, state.name)
        self._clients.append(pool.submit(Client(self, state).run))
        pool.shutdown(wait=False)

    def record_ack(self) -> None:
        with self._progress:
            self.ack_count += 1
            self._progress.notify_all()

    def wait_for_acks(self, count: int, timeout: float) -> bool:
        """Wait until ``count`` writes have been acknowledged in this epoch. Return False if the
        wait times out or the epoch ends first."""
        with self._progress:
            self._progress.wait_for(
                lambda: self.ack_count >= count or self.stop_event.is_set(), timeout
            )
            return self.ack_count >= count

    def stop_clients(self) -> None:
        """Wait for the clients to finish, and raise the exception of any that has failed."""
        with self._progress:
            self.stop_event.set()
            self._progress.notify_all()
        for client in self._clients:
            client.result(JOIN_TIMEOUT_SECONDS)


class ClientState:
    """What a client keeps across crashes. It repeats ``action`` while that returns True."""

    def __init__(self, name: str, action: Callable[[Client], bool], seed: int) -> None:
        self.name = name
        self.action = action
        self.rng = random.Random(f"{seed} {name}")
        self.requests = RequestGenerator(self.rng, KEY_COUNT, self.make_unique_value)
        self.lease = 0
        self._value_count = 0

    def make_unique_value(self) -> bytes:
        self._value_count += 1
        padding = self.rng.choice([0, 0, 0, 300, 5000])
        return b"%s:%d:%s" % (self.name.encode(), self._value_count, b"." * padding)


class Client:
    """A connection that is used until the epoch ends or a request fails."""

    def __init__(self, epoch: Epoch, state: ClientState) -> None:
        self.epoch = epoch
        self.state = state
        self.grpc = GrpcClient(epoch.endpoint)

    def run(self) -> None:
        with self.grpc:
            while not self.epoch.stop_event.is_set() and self.state.action(self):
                pass

    def call(self, rpc: RpcMethod, **fields: Any) -> bool:
        """Make a call that is not part of the history, and return whether it succeeded."""
        request = rpc.request(**fields).SerializeToString()
        return self.grpc.call_raw(rpc.path, request, timeout=RPC_TIMEOUT_SECONDS).ok

    def send(self, request: Request) -> bool:
        """Send a request, add it to the history, and return whether it succeeded."""
        history, state, start = self.epoch.history, self.state, time.monotonic()
        reply = self.grpc.call_raw(*encode_request(request), timeout=RPC_TIMEOUT_SECONDS)
        if not reply.ok:
            assert reply.code in _AMBIGUOUS_CODES, f"{request} was rejected: {reply.details}"
            history.record_unknown(state.name, request, start)
            return False
        state.requests.record_mod_revisions(history.record(state.name, request, start, reply.body))
        if not isinstance(request, Get):
            self.epoch.record_ack()
        return True


def send_random_request(client: Client) -> bool:
    return client.send(client.state.requests.next_request())


def send_large_txn(client: Client) -> bool:
    """Change five keys at once, which gives a crash the chance to tear a revision."""
    state = client.state
    deleted, *keys = (b"k%02d" % number for number in state.rng.sample(range(KEY_COUNT), 5))
    ops: list[Request] = [Delete(deleted), *(Put(key, state.make_unique_value()) for key in keys)]
    state.rng.shuffle(ops)
    return client.send(Txn((), tuple(ops)))


def use_lease(client: Client) -> bool:
    """Attach a key to the client's lease. Occasionally, renew or revoke the lease instead."""
    state = client.state
    if not state.lease:
        return _grant_lease(client)
    roll = state.rng.random()
    if roll < 0.08:
        return _revoke_lease(client)
    if roll < 0.15:
        renewal = pb.LeaseKeepAliveRequest(ID=state.lease).SerializeToString()
        return client.grpc.get_first_stream_response(
            KEEP_ALIVE_PATH, renewal, timeout=RPC_TIMEOUT_SECONDS
        ).ok
    key = b"k%02d" % state.rng.randrange(KEY_COUNT)
    return client.send(Put(key, state.make_unique_value(), state.lease))


def _grant_lease(client: Client) -> bool:
    lease = client.state.rng.getrandbits(60) + 1
    client.epoch.leases.allowed.add(lease)
    if not client.call(LEASE_GRANT, ID=lease, TTL=LEASE_TTL_SECONDS):
        return False
    client.epoch.leases.required.add(lease)
    client.state.lease = lease
    return True


def _revoke_lease(client: Client) -> bool:
    lease, client.state.lease = client.state.lease, 0
    client.epoch.leases.required.remove(lease)
    if not client.send(Revoke(lease)):
        return False
    client.epoch.leases.allowed.remove(lease)
    return True


def compact_old_revisions(client: Client) -> bool:
    """Wait for more writes, and then request a compaction. It only covers revisions from earlier
    epochs, which every watch has already received."""
    epoch, rng = client.epoch, client.state.rng
    newest = epoch.history.initial.revision
    epoch.wait_for_acks(epoch.ack_count + 100, 0.5)
    if epoch.compact_requested >= newest or epoch.stop_event.is_set():
        return False
    revision = epoch.compact_requested = rng.randint(epoch.compact_requested + 1, newest)
    if not client.call(COMPACT, revision=revision, physical=rng.random() < 0.5):
        return False
    epoch.compacted = revision
    return True


def make_client_states(seed: int, *, compacting: bool = True) -> list[ClientState]:
    states = [ClientState(f"kv{number}", send_random_request, seed) for number in range(7)]
    states += [ClientState(f"txn{number}", send_large_txn, seed) for number in range(2)]
    states += [ClientState(f"lease{number}", use_lease, seed) for number in range(2)]
    if compacting:
        states.append(ClientState("compact", compact_old_revisions, seed))
    return states
