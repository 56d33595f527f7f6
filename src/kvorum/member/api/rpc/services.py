"""The services of a member, and the methods that its connections serve: one for each row of
`api.methods`."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Final

from kvorum.common.h2.server import Call, Method
from kvorum.member.api.methods import METHODS, MethodKind, Rpc
from kvorum.member.api.rpc.health import HealthService
from kvorum.member.api.rpc.kv import KVService
from kvorum.member.api.rpc.lease import LeaseService
from kvorum.member.api.rpc.unary import unary
from kvorum.member.api.rpc.watch import WatchService
from kvorum.member.server.kv.refusals import most_steps
from kvorum.member.server.server import Server
from kvorum.member.server.tasks import Tasks

if TYPE_CHECKING:
    from kvorum.member.api.rpc.auth import AuthService
    from kvorum.member.api.rpc.cluster import ClusterService
    from kvorum.member.api.rpc.election import ElectionService
    from kvorum.member.api.rpc.insight import InsightService
    from kvorum.member.api.rpc.lock import LockService
    from kvorum.member.api.rpc.maintenance import MaintenanceService
    from kvorum.member.api.rpc.queues import Queues
    from kvorum.member.api.rpc.snapshot import SnapshotService

_LOADED_AT_START: Final = frozenset(
    ("etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "grpc.health.v1.Health")
)


class Services:
    """The objects whose methods handle calls. Many members never use the services that are
    properties, so these are loaded by their first call, which shortens the start."""

    def __init__(self, server: Server, health: HealthService) -> None:
        self._server = server
        self.kv: KVService = KVService(server)
        self.watch: WatchService = WatchService(server)
        self.lease: LeaseService = LeaseService(server)
        self.health: HealthService = health

    @cached_property
    def cluster(self) -> ClusterService:
        from kvorum.member.api.rpc.cluster import ClusterService

        return ClusterService(self._server)

    @cached_property
    def maintenance(self) -> MaintenanceService:
        from kvorum.member.api.rpc.maintenance import MaintenanceService

        return MaintenanceService(self._server)

    @cached_property
    def snapshots(self) -> SnapshotService:
        from kvorum.member.api.rpc.snapshot import SnapshotService

        return SnapshotService(self._server)

    @cached_property
    def auth(self) -> AuthService:
        from kvorum.member.api.rpc.auth import AuthService

        return AuthService(self._server)

    @cached_property
    def lock(self) -> LockService:
        from kvorum.member.api.rpc.lock import LockService

        return LockService(self._server, self._queues)

    @cached_property
    def election(self) -> ElectionService:
        from kvorum.member.api.rpc.election import ElectionService

        return ElectionService(self._server, self._queues)

    @cached_property
    def insight(self) -> InsightService:
        from kvorum.member.api.rpc.insight import InsightService

        return InsightService(self._server)

    @cached_property
    def _queues(self) -> Queues:
        from kvorum.member.api.rpc.queues import Queues

        return Queues(self._server, self.kv)


def build_methods(server: Server, health: HealthService) -> dict[str, Method]:
    """Return all methods by path."""
    services = Services(server, health)
    methods = {}
    for path, rpc in METHODS.items():
        is_loaded = rpc.service in _LOADED_AT_START
        handler = rpc.handler(services) if is_loaded else _on_demand(rpc, services, server.tasks)
        if rpc.kind is MethodKind.UNARY:
            methods[path] = unary(rpc.request, handler, most_steps(server.config.max_txn_ops))
        else:
            methods[path] = Method(handler, streaming=True)
    return methods


def _on_demand(rpc: Rpc, services: Services, tasks: Tasks) -> Callable[..., None]:
    """Return the handler of a method whose service may not be loaded yet. In these services,
    handlers can be coroutines, and do not receive the encoded request."""

    def handle(call: Call, *request: object) -> None:
        work = rpc.handler(services)(call, *request[:1])
        if work is not None:
            tasks.answer(call, work)

    return handle
