"""The services of a member, and the methods that its connections serve: one for each row of
`api.method_table`."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Final

from kvorum._member.api.method_table import METHODS, MethodSpec, StreamingKind
from kvorum._member.api.rpc.health import HealthService
from kvorum._member.api.rpc.kv import KVService
from kvorum._member.api.rpc.lease import LeaseService
from kvorum._member.api.rpc.unary import make_unary_method
from kvorum._member.api.rpc.watch import WatchService
from kvorum._member.server.kv.request_limits import get_max_txn_steps
from kvorum._member.server.server import Server
from kvorum._member.server.task_manager import TaskManager
from kvorum._wire.http2.server import GrpcMethod, ServerCall

if TYPE_CHECKING:
    from kvorum._member.api.rpc.auth import AuthService
    from kvorum._member.api.rpc.cluster import ClusterService
    from kvorum._member.api.rpc.election import ElectionService
    from kvorum._member.api.rpc.insight import InsightService
    from kvorum._member.api.rpc.lock import LockService
    from kvorum._member.api.rpc.lock_queue import LockQueueManager
    from kvorum._member.api.rpc.maintenance import MaintenanceService
    from kvorum._member.api.rpc.snapshot import SnapshotService

_EAGER_SERVICES: Final = frozenset(
    ("etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "grpc.health.v1.Health")
)


class ServiceRegistry:
    """The objects whose methods handle calls. Many members never use the services that are
    properties, so these are loaded by their first call, which speeds up startup."""

    def __init__(self, server: Server, health: HealthService) -> None:
        self._server = server
        self.kv: KVService = KVService(server)
        self.watch: WatchService = WatchService(server)
        self.lease: LeaseService = LeaseService(server)
        self.health: HealthService = health

    @cached_property
    def cluster(self) -> ClusterService:
        from kvorum._member.api.rpc.cluster import ClusterService

        return ClusterService(self._server)

    @cached_property
    def maintenance(self) -> MaintenanceService:
        from kvorum._member.api.rpc.maintenance import MaintenanceService

        return MaintenanceService(self._server)

    @cached_property
    def snapshots(self) -> SnapshotService:
        from kvorum._member.api.rpc.snapshot import SnapshotService

        return SnapshotService(self._server)

    @cached_property
    def auth(self) -> AuthService:
        from kvorum._member.api.rpc.auth import AuthService

        return AuthService(self._server)

    @cached_property
    def lock(self) -> LockService:
        from kvorum._member.api.rpc.lock import LockService

        return LockService(self._server, self._lock_queues)

    @cached_property
    def election(self) -> ElectionService:
        from kvorum._member.api.rpc.election import ElectionService

        return ElectionService(self._server, self._lock_queues)

    @cached_property
    def insight(self) -> InsightService:
        from kvorum._member.api.rpc.insight import InsightService

        return InsightService(self._server)

    @cached_property
    def _lock_queues(self) -> LockQueueManager:
        from kvorum._member.api.rpc.lock_queue import LockQueueManager

        return LockQueueManager(self._server, self.kv)


def build_method_table(server: Server, health: HealthService) -> dict[str, GrpcMethod]:
    """Return all methods by path."""
    services = ServiceRegistry(server, health)
    methods = {}
    for path, rpc in METHODS.items():
        is_eager = rpc.service in _EAGER_SERVICES
        handler = (
            rpc.handler(services) if is_eager else _make_lazy_handler(rpc, services, server.tasks)
        )
        if rpc.kind is StreamingKind.UNARY:
            methods[path] = make_unary_method(
                rpc.request, handler, get_max_txn_steps(server.config.max_txn_ops)
            )
        else:
            methods[path] = GrpcMethod(handler, streaming=True)
    return methods


def _make_lazy_handler(
    rpc: MethodSpec, services: ServiceRegistry, tasks: TaskManager
) -> Callable[..., None]:
    """Return the handler of a method whose service may not be loaded yet. In these services,
    handlers can be coroutines, and do not receive the encoded request."""

    def handle_call(call: ServerCall, *request: object) -> None:
        coro = rpc.handler(services)(call, *request[:1])
        if coro is not None:
            tasks.spawn_request_handler(call, coro)

    return handle_call
