"""The member of a store on one machine."""

from __future__ import annotations

import time
from functools import partial
from typing import Final

import uvloop

from kvorum._common.errors import Code
from kvorum._hosting.assembly.member import Member
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import LocalOptions
from kvorum._hosting.daemon.attached_app_processes import AttachedAppProcesses
from kvorum._hosting.local_store import disk_space
from kvorum._hosting.local_store.directory import StoreDirectory
from kvorum._hosting.local_store.lease_monitor import LeaseMonitor
from kvorum._hosting.local_store.record_publisher import RecordPublisher
from kvorum._member.api.rpc.interceptors import DATA_METHOD_PREFIXES
from kvorum._member.config import ServerConfig
from kvorum._wire.http2.server import GrpcMethod, ServerCall

_EXTRA_COMMIT_INTERVALS: Final = 9
"""With few writes, the database is committed once a second. The log has made them durable."""
_FIXED_MEMBERS: Final = (
    "a store of embed.local has exactly one member: to add machines, call embed.join, or run"
    " `kvorum up --instances`"
)
_REFUSED_METHODS: Final = {
    "/etcdserverpb.Cluster/MemberAdd": _FIXED_MEMBERS,
    "/etcdserverpb.Cluster/MemberUpdate": _FIXED_MEMBERS,
    "/etcdserverpb.Cluster/MemberRemove": _FIXED_MEMBERS,
    "/etcdserverpb.Auth/AuthEnable": (
        "a store of embed.local has no logins: only the owner of its directory can use it"
    ),
}


class LocalLoop(uvloop.Loop):
    """An event loop whose clock is the one on which holders measure their leases. On macOS,
    uvloop's own clock continues while the machine sleeps."""

    def time(self) -> float:
        return time.monotonic()


class LocalMember(Member):
    """Tells the applications once it serves."""

    def __init__(
        self,
        config: ServerConfig,
        directory: StoreDirectory,
        apps: AttachedAppProcesses[LocalOptions],
    ) -> None:
        super().__init__(config)
        self.starts_sidecar_eagerly = False
        self._directory = directory
        self._apps = apps

    async def _prepare_to_serve(self, methods: dict[str, GrpcMethod]) -> None:
        directory = self._directory
        directory.publish()
        records = RecordPublisher(self.server)
        leases = LeaseMonitor(self.server, directory.run_dir, records.vouch_until)
        await leases.start()
        await disk_space.start(self.server, directory.run_dir)
        records.start()
        self.server.state.backend.delay_small_commits(_EXTRA_COMMIT_INTERVALS)
        for path, method in methods.items():
            if path in _REFUSED_METHODS:
                method.handler = partial(_refuse, _REFUSED_METHODS[path])
            elif path.startswith(DATA_METHOD_PREFIXES):
                method.handler = leases.wrap_handler(method)

    async def start(self) -> None:
        await super().start()
        self._apps.report(reports.Cluster(self._directory.id))
        self._apps.report(reports.Socket(self._directory.application_socket))
        self._apps.report_waiting("")
        self._apps.report(reports.Ready())


def _refuse(text: str, call: ServerCall, _: bytes) -> None:
    call.fail(Code.FAILED_PRECONDITION, text)
