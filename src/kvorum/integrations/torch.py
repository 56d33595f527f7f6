"""A rendezvous backend for torchrun. See docs/integrations/pytorch.md.

Without ``--rdzv-endpoint``, the connection's settings come from ETCDCTL_ENDPOINTS, ETCDCTL_USER,
ETCDCTL_PASSWORD, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. Prefer these for passwords, because
other users can see a command line, and torchrun may log it. With ``--rdzv-endpoint=a:2379,b:2379``,
the variables are ignored. The endpoint can also be a URL, such as
``etcds://user:password@a:2379,b:2379/team/?cacert=ca.crt``.

``--rdzv-conf`` takes these settings, separated by commas:

- ``user``, ``password``: a user who may read and write ``torchrun/ID/``, below the URL's prefix.
- ``cacert``, ``cert``, ``key``: the files of the CA's certificate, and of the client's certificate
  and key.
- ``outage_timeout`` (3600): how many seconds a request waits for a server before the job fails. At
  its start, a job fails after five seconds instead, in case the address is wrong.
- ``read_timeout`` (60): how many seconds to wait for a machine that stops responding during a
  rendezvous. The others then repeat the rendezvous.
- ``ttl`` (600): how many seconds a key is kept after its last write, so that the keys of a killed
  job expire. Keep it above 300, which is how long torchrun waits for the last machine to finish.
  Until the keys of a job that has ended expire, its ID raises RendezvousClosedError.
- PyTorch's own ``join_timeout``, ``last_call_timeout``, ``close_timeout``, ``heartbeat_timeout``,
  ``keep_alive_interval`` and ``keep_alive_max_attempt``.

The backend sets TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1. Otherwise, PyTorch would keep sending workers
to the first machine that had rank 0, even after it has died.

PyTorch's own backends store a pickle, so anyone who can write it can run code on every machine.
This one stores JSON, and never unpickles what it reads from a server. But anyone who can write a
job's keys can still join the job or redirect its workers, which trust each other and exchange
pickles.
"""

import json
import logging
import os
import pickle
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic, time
from typing import Any
from urllib.parse import quote

from torch import distributed as dist
from torch.distributed.elastic import rendezvous as api
from torch.distributed.elastic.rendezvous import dynamic_rendezvous as dynamic
from torch.distributed.elastic.utils.store import barrier

from kvorum import Client, Delete, Entry, Error, Get, Key, Put
from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.lowlevel import run
from kvorum._toolkit.once import Fence, Once

log = logging.getLogger("kvorum.client")

_MIN_OUTAGE_SECONDS = 2.0  # a quicker request cannot have cost a node its heartbeats


class _RendezvousBackend(dynamic.RendezvousBackend):
    name = "kvorum"

    def __init__(self, db: Client, params: Any) -> None:
        self.db = db
        ttl = params.get_as_int("ttl", 600)
        self.put, self._fence = partial(Put[bytes], ttl=ttl), Fence("fence", b"torchrun", ttl)
        self.recovered_at = 0.0  # when the last outage ended
        self._outage_timeout = 0  # so that a wrong address fails quickly
        self._last_valid_state = b""
        self.get_state()
        self._outage_timeout = params.get_as_int("outage_timeout", 3600)

    def commit(self, *ops: Any, **options: Any) -> Any:
        """Read, or change an existing entry that is in the conditions."""
        return self._wait_for_server(partial(self.db.commit, *ops, **options))

    def write_once(self, *ops: Any, **options: Any) -> Any:
        once = Once(self._fence, *ops, **options)
        return self._wait_for_server(partial(run, self.db, once.commit))

    def _wait_for_server(self, attempt: Callable[[], Any]) -> Any:
        started_at = monotonic()
        try:
            result = keep_trying(attempt, "torchrun", deadline=started_at + self._outage_timeout)
        except Error as error:
            raise api.RendezvousConnectionError(str(error)) from None
        if monotonic() - started_at > _MIN_OUTAGE_SECONDS:
            self.recovered_at = time()
        return result

    def get_state(self) -> tuple[bytes, int] | None:
        return self._decode_state(self.commit(Get("state")).found.get("state"))

    def set_state(self, state: bytes, token: int | None = None) -> tuple[bytes, int, bool] | None:
        ops = self.put("state", _state_to_json(state)), Get("state")
        options = {"when": [Key("state").mod_revision == (token or 0)], "otherwise": [Get("state")]}
        if token:
            result = self.commit(*ops, **options)
        else:  # an earlier job may have had the same ID
            result = self.write_once(Delete(prefix="store/"), *ops, **options)
        current = self._decode_state(result.found.get("state"))
        return current and (*current, result.succeeded)

    def _decode_state(self, entry: Entry | None) -> tuple[bytes, int] | None:
        if not entry:
            return None
        try:
            self._last_valid_state = _state_from_json(entry.json(), self.recovered_at)
        except Exception as error:
            message = f"the job's key 'state' is invalid: {error!r}"
            if not self._last_valid_state:
                raise api.RendezvousStateError(message) from None
            log.warning("%s; using its last valid value", message)
        return self._last_valid_state, entry.mod_revision


def _state_to_json(pickled: bytes) -> str:
    state = pickle.loads(pickled)  # made by this process
    nodes = [
        [*vars(node).values(), heartbeat.timestamp(), state.participants.get(node)]
        + [node in nodes for nodes in (state.wait_list, state.redundancy_list)]
        for node, heartbeat in state.last_heartbeats.items()
    ]
    return json.dumps(
        [
            state.round,
            state.complete,
            state.closed,
            state.deadline and state.deadline.timestamp(),
            nodes,
        ]
    )


def _state_from_json(data: Any, recovered_at: float) -> bytes:
    state = dynamic._RendezvousState()
    round_number, state.complete, state.closed, deadline, nodes = data
    state.round = int(round_number)
    state.deadline = None if deadline is None else datetime.fromtimestamp(deadline, UTC)
    for host, pid, local_id, heartbeat, rank, is_waiting, is_redundant in nodes:
        node = dynamic._NodeDesc(str(host), int(pid), int(local_id))
        # No node could send heartbeats during the outage.
        state.last_heartbeats[node] = datetime.fromtimestamp(max(heartbeat, recovered_at), UTC)
        if rank is not None:
            state.participants[node] = int(rank)
        if is_waiting:
            state.wait_list.add(node)
        if is_redundant:
            state.redundancy_list.add(node)
    return pickle.dumps(state)


class _RendezvousStore(dist.Store):
    """The operations that torchrun needs. Workers do not use this store."""

    def __init__(self, backend: _RendezvousBackend) -> None:
        super().__init__()
        self._backend = backend

    def set(self, key: str, value: bytes) -> None:
        self._backend.write_once(self._backend.put(f"store/{key}", value))

    def get(self, key: str, timeout: timedelta | None = None) -> Any:
        backend, key, started_at = self._backend, f"store/{key}", time()
        while not (read := backend.commit(Get(key))).found:
            remaining = (
                max(started_at, backend.recovered_at)
                + (timeout or self.timeout).total_seconds()
                - time()
            )
            if remaining <= 0:
                raise dist.DistStoreError(f"timed out waiting for another node to write {key}")
            with suppress(Error, TimeoutError), backend.db.watch(key, after=read.revision) as watch:
                watch.wait(min(remaining, 5))
        return read.found[key].raw

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self.get(key, timeout)

    def add(self, key: str, amount: int) -> int:
        backend, key, old = self._backend, Key(f"store/{key}"), None
        while True:
            total = int(old.raw if old else 0) + amount
            put, unchanged = backend.put(key, str(total)), old or key.missing
            if result := backend.write_once(put, when=[unchanged], otherwise=[Get(key)]):
                return total
            old = result.found.get(key)


def _join_with_retries(join: Callable[[], Any], timeout: int) -> Any:
    """Repeat the rendezvous if it includes a node that has just died."""
    while True:
        try:
            info = join()
            barrier(info.store, info.world_size, "present", timeout)
            return info
        except dist.DistStoreError as error:
            log.warning("repeating the rendezvous: %s", error)


def create_handler(params: Any) -> Any:
    """Return the handler for these RendezvousParameters."""
    if params.run_id == "none":
        raise ValueError("pass --rdzv-id with a name that no other job uses")
    # Otherwise, PyTorch keeps using the address of the first rank 0, even after it has died.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    credentials = {name: params.get(name) for name in ("user", "password", "cacert", "cert", "key")}
    db = Client(*filter(None, [params.endpoint]), **credentials)
    backend = _RendezvousBackend(db.namespace(f"torchrun/{quote(params.run_id, '')}/"), params)
    store, timeout = _RendezvousStore(backend), params.get_as_int("read_timeout", 60)
    store.set_timeout(timedelta(seconds=timeout))
    handler = dynamic.create_handler(store, backend, params)
    handler.next_rendezvous = partial(_join_with_retries, handler.next_rendezvous, timeout)
    return handler
