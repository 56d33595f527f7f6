"""A rendezvous backend for torchrun. See docs/pytorch.md."""

import json
import os
import pickle
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic, sleep, time
from typing import Any
from urllib.parse import quote

from torch import distributed as dist
from torch.distributed.elastic import rendezvous as api
from torch.distributed.elastic.rendezvous import dynamic_rendezvous as dynamic
from torch.distributed.elastic.utils.store import barrier

from kvorum import Client, Delete, Entry, Error, Get, Key, OutcomeUnknown, Put, Unavailable
from kvorum.client.outages import Outage, log


class _Backend(dynamic.RendezvousBackend):
    name = "kvorum"

    def __init__(self, db: Client, params: Any) -> None:
        self.db = db
        self.put = partial(Put[bytes], ttl=params.get_as_int("ttl", 600))
        self.recovered = 0.0  # when the last outage ended
        self._patience = 0  # so that a wrong address fails quickly
        self._valid = b""
        self.get_state()
        self._patience = params.get_as_int("outage_timeout", 3600)

    def commit(self, *steps: Any, **options: Any) -> Any:
        """Repeat a transaction until a server responds."""
        outage, failed = Outage("torchrun", monotonic() + self._patience), False
        try:
            while True:
                try:
                    result = self.db.commit(*steps, **options)
                    break
                except (Unavailable, OutcomeUnknown) as error:
                    failed = True
                    sleep(outage.pause(error))
        except Error as error:
            raise api.RendezvousConnectionError(str(error)) from None
        if failed:
            outage.end()
            self.recovered = time()
        return result

    def get_state(self) -> tuple[bytes, int] | None:
        return self._read(self.commit(Get("state")).found.get("state"))

    def set_state(self, state: bytes, token: int | None = None) -> tuple[bytes, int, bool] | None:
        steps = [self.put("state", _to_json(state)), Get("state")]
        if not token:  # an earlier job may have had the same ID
            steps.append(Delete(prefix="store/"))
        unchanged = Key("state").mod_revision == (token or 0)
        done = self.commit(*steps, when=unchanged, otherwise=Get("state"))
        now = self._read(done.found.get("state"))
        return now and (*now, done.succeeded)

    def _read(self, entry: Entry | None) -> tuple[bytes, int] | None:
        if not entry:
            return None
        try:
            self._valid = _from_json(entry.json(), self.recovered)
        except Exception as error:
            message = f"the job's key 'state' is invalid: {error!r}"
            if not self._valid:
                raise api.RendezvousStateError(message) from None
            log.warning("%s; using its last valid value", message)
        return self._valid, entry.mod_revision


def _to_json(pickled: bytes) -> str:
    s = pickle.loads(pickled)  # made by this process
    nodes = [
        [*vars(n).values(), at.timestamp(), s.participants.get(n)]
        + [n in nodes for nodes in (s.wait_list, s.redundancy_list)]
        for n, at in s.last_heartbeats.items()
    ]
    return json.dumps([s.round, s.complete, s.closed, s.deadline and s.deadline.timestamp(), nodes])


def _from_json(data: Any, recovered: float) -> bytes:
    s = dynamic._RendezvousState()
    number, s.complete, s.closed, deadline, nodes = data
    s.round = int(number)
    s.deadline = None if deadline is None else datetime.fromtimestamp(deadline, UTC)
    for host, pid, local, at, rank, waiting, spare in nodes:
        node = dynamic._NodeDesc(str(host), int(pid), int(local))
        # No node could send heartbeats during the outage.
        s.last_heartbeats[node] = datetime.fromtimestamp(max(at, recovered), UTC)
        if rank is not None:
            s.participants[node] = int(rank)
        if waiting:
            s.wait_list.add(node)
        if spare:
            s.redundancy_list.add(node)
    return pickle.dumps(s)


class _Store(dist.Store):
    """The operations that torchrun needs. Workers do not use this store."""

    def __init__(self, backend: _Backend) -> None:
        super().__init__()
        self._job = backend

    def set(self, key: str, value: bytes) -> None:
        self._job.commit(self._job.put(f"store/{key}", value))

    def get(self, key: str, timeout: timedelta | None = None) -> Any:
        job, key, start = self._job, f"store/{key}", time()
        while not (read := job.commit(Get(key))).found:
            left = max(start, job.recovered) + (timeout or self.timeout).total_seconds() - time()
            if left <= 0:
                raise dist.DistStoreError(f"timed out waiting for another node to write {key}")
            with suppress(Error, TimeoutError), job.db.watch(key, after=read.revision) as watch:
                watch.wait(min(left, 5))
        return read.found[key].raw

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self.get(key, timeout)

    def add(self, key: str, amount: int) -> int:
        # The receipt keeps a repeated request from counting twice.
        job, key, receipt = self._job, f"store/{key}", Key(f"added/{os.urandom(16).hex()}")
        reads = Get(key), Get(receipt)
        found: dict[str, Entry] = {}
        while receipt not in found:
            old = found.get(key)
            new = str(int(old.raw if old else 0) + amount)
            when = [old or Key(key).missing, receipt.missing]
            writes = job.put(key, new), job.put(receipt, new)
            found = job.commit(*writes, *reads, when=when, otherwise=reads).found
        return int(found[receipt].raw)


def _join(join: Callable[[], Any], seconds: int) -> Any:
    """Repeat the rendezvous if it includes a node that has just died."""
    while True:
        try:
            info = join()
            barrier(info.store, info.world_size, "present", seconds)
            return info
        except dist.DistStoreError as error:
            log.warning("repeating the rendezvous: %s", error)


def create_handler(params: Any) -> Any:
    """Return the handler for these RendezvousParameters."""
    if params.run_id == "none":
        raise ValueError("pass --rdzv-id with a name that no other job uses")
    # Otherwise, PyTorch keeps using the address of the first rank 0, even after it has died.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    login = {name: params.get(name) for name in ("user", "password", "cacert", "cert", "key")}
    db = Client(*filter(None, [params.endpoint]), **login)
    backend = _Backend(db.namespace(f"torchrun/{quote(params.run_id, '')}/"), params)
    store, seconds = _Store(backend), params.get_as_int("read_timeout", 60)
    store.set_timeout(timedelta(seconds=seconds))
    handler = dynamic.create_handler(store, backend, params)
    handler.next_rendezvous = partial(_join, handler.next_rendezvous, seconds)
    return handler
