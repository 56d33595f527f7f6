"""A seeded request generator that uses the reference server's responses to guide later requests."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    LEASE_TTL,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
    RpcResult,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential import malformed_requests, random_kv_requests
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.store_model import OpenWatch, StoreModel

WATCH_STREAM_COUNT = 4
MAX_WATCHES = 40
_COMPACTION_INTERVAL_STEPS = 400


class RequestGenerator:
    """Generates steps in small batches.

    Between batches, pass the reference server's responses to ``update_model``. The same seed and
    the same etcd release always produce the same steps.
    """

    def __init__(self, seed: int) -> None:
        self.model = StoreModel(random.Random(seed))
        self._steps_until_compaction = _COMPACTION_INTERVAL_STEPS
        self._steps_until_large_values = 900

    def generate_batch(self, count: int) -> list[RequestStep]:
        """Return about ``count`` steps.

        Compactions are generated only at the start of a batch, because the model knows about every
        open watch at that point.
        """
        self._steps_until_compaction -= count
        steps: list[RequestStep] = []
        if self._steps_until_compaction <= 0:
            self._steps_until_compaction = self.model.rng.randint(1, 2 * _COMPACTION_INTERVAL_STEPS)
            steps = self._generate_compaction()
        while len(steps) < count:
            steps += self._generate_next_steps()
        return steps

    def _generate_next_steps(self) -> list[RequestStep]:
        self._steps_until_large_values -= 1
        if self._steps_until_large_values <= 0:
            self._steps_until_large_values = 3000
            return self._generate_watch_fragmentation()
        weights = [weight for weight, _ in self._WEIGHTED_FACTORIES]
        factories = [factory for _, factory in self._WEIGHTED_FACTORIES]
        return self.model.rng.choices(factories, weights)[0](self)

    def _generate_range(self) -> list[RequestStep]:
        return [_make_call_step(RANGE, random_kv_requests.make_range_request(self.model))]

    def _generate_put(self) -> list[RequestStep]:
        key = b"" if self.model.percent_chance(1) else None
        return [_make_call_step(PUT, random_kv_requests.make_put_request(self.model, key))]

    def _generate_delete(self) -> list[RequestStep]:
        key = b"" if self.model.percent_chance(2) else None
        return [
            _make_call_step(DELETE_RANGE, random_kv_requests.make_delete_request(self.model, key))
        ]

    def _generate_txn(self) -> list[RequestStep]:
        return [_make_call_step(TXN, random_kv_requests.make_txn_request(self.model))]

    def _generate_hash_kv(self) -> list[RequestStep]:
        model = self.model
        revision = 0 if model.percent_chance(40) else model.pick_any_revision()
        # HashKV is undefined for negative revisions, and every release handles them differently.
        return [_make_call_step(HASH_KV, pb.HashKVRequest(revision=max(0, revision)))]

    def _generate_invalid_compaction(self) -> list[RequestStep]:
        model = self.model
        revision = model.rng.choice(
            [model.compacted, model.compacted - 5, -1, model.revision + 500, 1 << 60]
        )
        if model.compacted == 0:
            # Nothing has been compacted yet, so a compaction at revision 0 would succeed. Use a
            # future revision instead.
            revision = model.revision + 500
        return [
            _make_call_step(
                COMPACT, pb.CompactionRequest(revision=revision, physical=model.percent_chance(50))
            )
        ]

    def _generate_compaction(self) -> list[RequestStep]:
        """Return the steps for a compaction.

        The first steps trigger an event on every watch that might still be catching up. Without
        them, the compaction would cancel such a watch in some runs but not in others, depending on
        timing.
        """
        model = self.model
        span = model.revision - model.compacted
        keep = model.rng.choice(
            [0, 1, model.rng.randint(0, 50), model.rng.randint(0, max(1, span))]
        )
        revision = max(model.compacted + 1, model.revision - keep)
        steps = [
            step for watch in model.watches for step in self._generate_write_to_watched_key(watch)
        ]
        steps.append(_make_call_step(HASH_KV, pb.HashKVRequest(revision=revision)))
        # Until a compaction has finished, the responses of HashKV depend on timing.
        compaction = pb.CompactionRequest(revision=revision, physical=True)
        steps += [
            _make_call_step(COMPACT, compaction),
            _make_call_step(HASH_KV, pb.HashKVRequest()),
        ]
        return [*steps, _make_call_step(HASH_KV, pb.HashKVRequest(revision=revision))]

    def _generate_write_to_watched_key(self, watch: OpenWatch) -> list[RequestStep]:
        if not watch.catching_up:
            return []
        watch.catching_up = False
        key = watch.request.key or b"\0"
        put = _make_call_step(PUT, pb.PutRequest(key=key, value=b"touch"))
        if pb.WatchCreateRequest.NOPUT not in watch.request.filters:
            return [put]
        return [put, _make_call_step(DELETE_RANGE, pb.DeleteRangeRequest(key=key))]

    def _generate_lease_grant(self) -> list[RequestStep]:
        model = self.model
        ttl = model.rng.randint(5_000, 9_000_000)
        if model.percent_chance(15):
            ttl = model.rng.choice([9_000_000_001, 1 << 62, 9_000_000_000])
        return [
            _make_call_step(LEASE_GRANT, pb.LeaseGrantRequest(TTL=ttl, ID=model.pick_lease_id()))
        ]

    def _generate_lease_grant_and_revoke(self) -> list[RequestStep]:
        model = self.model
        ttl = model.rng.choice([0, 1, 2, 3, -1, -(1 << 62), 60])
        grant = pb.LeaseGrantRequest(TTL=ttl, ID=model.rng.choice([0, 0, 500, -500]))
        return [RequestStep(StepKind.GRANT_REVOKE, LEASE_GRANT.path, grant.SerializeToString())]

    def _generate_lease_revoke(self) -> list[RequestStep]:
        lease_id = 0 if self.model.percent_chance(5) else self.model.pick_lease_id()
        return [_make_call_step(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))]

    def _generate_lease_time_to_live(self) -> list[RequestStep]:
        request = pb.LeaseTimeToLiveRequest(
            ID=self.model.pick_lease_id(), keys=self.model.percent_chance(60)
        )
        return [_make_call_step(LEASE_TTL, request)]

    def _generate_lease_list(self) -> list[RequestStep]:
        return [_make_call_step(LEASE_LEASES, pb.LeaseLeasesRequest())]

    def _generate_keep_alive(self) -> list[RequestStep]:
        lease_id = 0 if self.model.percent_chance(5) else self.model.pick_lease_id()
        request = pb.LeaseKeepAliveRequest(ID=lease_id)
        return [RequestStep(StepKind.KEEP_ALIVE, KEEP_ALIVE_PATH, request.SerializeToString())]

    def _generate_malformed_request(self) -> list[RequestStep]:
        return [malformed_requests.make_malformed_step(self.model)]

    def _generate_oversized_request(self) -> list[RequestStep]:
        return [malformed_requests.make_oversized_step(self.model)]

    def _pick_watch_stream(self) -> int:
        return self.model.rng.randrange(WATCH_STREAM_COUNT)

    def _generate_watch_create(self) -> list[RequestStep]:
        if len(self.model.watches) >= MAX_WATCHES:
            return self._generate_watch_cancel()
        stream = self._pick_watch_stream()
        if self.model.percent_chance(2):
            return [malformed_requests.make_negative_revision_watch_step(self.model, stream)]
        request = pb.WatchRequest(create_request=self._make_watch_create_request())
        return [
            RequestStep(
                StepKind.WATCH_CREATE, WATCH_PATH, request.SerializeToString(), stream=stream
            )
        ]

    def _make_watch_create_request(self) -> Any:
        model = self.model
        key = b"" if model.percent_chance(4) else model.pick_key()
        create = pb.WatchCreateRequest(key=key, range_end=model.pick_range_end(key))
        create.start_revision = self._pick_watch_start_revision()
        create.prev_kv = model.percent_chance(50)
        create.progress_notify = model.percent_chance(20)
        create.fragment = model.percent_chance(25)
        if model.percent_chance(20):
            create.filters.append(model.rng.choice([0, 1, 1, 6]))
        if model.percent_chance(20):
            create.watch_id = model.rng.choice([*range(1, 12), -3, 1 << 33])
        return create

    def _pick_watch_start_revision(self) -> int:
        model = self.model
        roll = model.rng.random()
        if roll < 0.5:
            return 0
        if roll < 0.8:
            return model.pick_readable_revision()
        if roll < 0.93:
            return model.revision + model.rng.randint(1, 40)
        return max(0, model.compacted - model.rng.randint(0, 3))

    def _generate_watch_cancel(self) -> list[RequestStep]:
        model = self.model
        if model.watches and model.percent_chance(85):
            watch = model.watches.pop(model.rng.randrange(len(model.watches)))
            return [_make_watch_cancel_step(watch.stream, watch.watch_id)]
        return [
            _make_watch_cancel_step(self._pick_watch_stream(), model.rng.choice([9999, -1, 55]))
        ]

    def _generate_watch_progress(self) -> list[RequestStep]:
        request = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
        return [
            RequestStep(
                StepKind.WATCH_PROGRESS,
                WATCH_PATH,
                request.SerializeToString(),
                stream=self._pick_watch_stream(),
            )
        ]

    def _generate_watch_stream_close(self) -> list[RequestStep]:
        stream = self._pick_watch_stream()
        self.model.watches = [watch for watch in self.model.watches if watch.stream != stream]
        if self.model.percent_chance(40):
            return [malformed_requests.make_malformed_watch_step(self.model, stream)]
        return [RequestStep(StepKind.WATCH_CLOSE, WATCH_PATH, stream=stream)]

    def _generate_watch_fragmentation(self) -> list[RequestStep]:
        """Write more data than fits in one watch response, and watch it with and without
        fragmentation.

        The keys are deleted afterward to keep full-range reads small.
        """
        start = self.model.revision + 1
        puts = [
            _make_call_step(
                PUT, pb.PutRequest(key=b"huge/%d" % number, value=bytes([65 + number]) * 900_000)
            )
            for number in range(4)
        ]
        watches = [
            RequestStep(
                StepKind.WATCH_CREATE,
                WATCH_PATH,
                request.SerializeToString(),
                stream=WATCH_STREAM_COUNT,
            )
            for request in map(self._make_large_value_watch_request, (start, start), (True, False))
        ]
        delete = pb.DeleteRangeRequest(key=b"huge/", range_end=b"huge0")
        close = RequestStep(StepKind.WATCH_CLOSE, WATCH_PATH, stream=WATCH_STREAM_COUNT)
        return [
            RequestStep(StepKind.BARRIER),
            *puts,
            *watches,
            close,
            _make_call_step(DELETE_RANGE, delete),
        ]

    def _make_large_value_watch_request(self, start: int, fragment: bool) -> Any:
        create = pb.WatchCreateRequest(
            key=b"huge/", range_end=b"huge0", start_revision=start, fragment=fragment
        )
        return pb.WatchRequest(create_request=create)

    _WEIGHTED_FACTORIES: ClassVar[
        tuple[tuple[float, Callable[[RequestGenerator], list[RequestStep]]], ...]
    ] = (
        (33, _generate_range),
        (27, _generate_put),
        (7, _generate_delete),
        (19, _generate_txn),
        (1.2, _generate_hash_kv),
        (0.5, _generate_invalid_compaction),
        (1.6, _generate_lease_grant),
        (0.2, _generate_lease_grant_and_revoke),
        (0.8, _generate_lease_revoke),
        (2, _generate_lease_time_to_live),
        (0.6, _generate_lease_list),
        (1.6, _generate_keep_alive),
        (1.6, _generate_watch_create),
        (1.0, _generate_watch_cancel),
        (0.4, _generate_watch_progress),
        (0.1, _generate_watch_stream_close),
        (1.3, _generate_malformed_request),
        (0.1, _generate_oversized_request),
    )

    def update_model(self, steps: Sequence[RequestStep], replies: Sequence[RpcResult]) -> None:
        for step, reply in zip(steps, replies, strict=True):
            if reply.ok:
                self._update_model_from_reply(step, reply)

    def _update_model_from_reply(self, step: RequestStep, reply: RpcResult) -> None:
        request = step.parse_request()
        if step.kind is StepKind.WATCH_CREATE and reply.body:
            self._record_created_watch(step, request.create_request, reply)
        elif step.path == COMPACT.path:
            self.model.compacted = max(self.model.compacted, request.revision)
        elif step.path == LEASE_GRANT.path and step.kind is StepKind.CALL:
            self.model.leases.add(request.ID)
        elif step.path == LEASE_REVOKE.path:
            self.model.leases.discard(request.ID)

    def _record_created_watch(self, step: RequestStep, create: Any, reply: RpcResult) -> None:
        response = pb.WatchResponse.FromString(reply.body)
        if response.canceled or step.stream == WATCH_STREAM_COUNT:
            return
        catching_up = 0 < create.start_revision <= response.header.revision
        self.model.watches.append(OpenWatch(step.stream, response.watch_id, create, catching_up))


def _make_call_step(rpc: Any, request: Any) -> RequestStep:
    return RequestStep(StepKind.CALL, rpc.path, request.SerializeToString())


def _make_watch_cancel_step(stream: int, watch_id: int) -> RequestStep:
    request = pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id))
    return RequestStep(
        StepKind.WATCH_CANCEL,
        WATCH_PATH,
        request.SerializeToString(),
        stream=stream,
        watch_id=watch_id,
    )
