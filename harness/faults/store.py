"""The member that all trials of a test file share, and what its administrator can do to it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from harness.faults.clock import clock
from harness.free_ports import free_port
from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS
from kvorum import Client
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import rpc_methods as rpc
from kvorum.client.plan import Metadata, Plan, RpcAttemptStep

_FLAGS: Final = (
    "--unsafe-no-fsync",
    "--bcrypt-cost=4",
    "--auth-token-ttl=86400",
    "--grpc-keepalive-min-time=1ns",  # the clients' clock is fast, and so are their pings
    "--log-level=error",
)
_PROCESSES: Final = 4


class Store:
    """A member with authentication. The port that a request goes to shows which process sent it."""

    def __init__(self, members: MemberFactory, binary: Path) -> None:
        self.is_etcd = binary.name.startswith("etcd")
        self.ports = [free_port() for _ in range(_PROCESSES)]
        member = members(binary, flags=_FLAGS)
        urls = (f"http://127.0.0.1:{port}" for port in (member.client_port, *self.ports))
        member.flags.append(f"--listen-client-urls={','.join(urls)}")
        member.start()
        assert member.process is not None
        self._pid = member.process.pid
        self._db = db = Client(member.endpoint, timeout=HANG_SECONDS)
        for user in ("root", "app"):
            db.auth.add_user(user, password=user)
            db.auth.add_role(user)
            db.auth.grant_role(user, user)
        db.auth.enable()
        self.root: Metadata = ()
        self.root, self.app = self._log_in("root"), self._log_in("app")

    def _log_in(self, user: str) -> Metadata:
        request = pb.AuthenticateRequest(name=user, password=user)
        return (("token", self.call(rpc.AUTHENTICATE, request).token),)

    def list_threads(self) -> list[str]:
        """Return the IDs of the threads that may be sending something that no request waits for."""
        return os.listdir(f"/proc/{self._pid}/task") if self.is_etcd else [str(self._pid)]

    def close(self) -> None:
        self._db.close()

    def run(self, plan: Plan[Any]) -> Any:
        return self._db._transport.run(plan)

    def call(self, method: rpc.RpcMethod[Any], request: Any) -> Any:
        """Send one request as root. Raises RpcError."""

        def send() -> Plan[bytes]:
            endpoint, message = self._db._view.session.endpoint, request.SerializeToString()
            return (yield RpcAttemptStep(endpoint, method.path, message, HANG_SECONDS, self.root))

        clock.stay_busy(send)
        try:
            return method.response_type.FromString(self.run(send()))
        finally:
            clock.stay_busy(send, 0)

    def permit(self, prefixes: Iterable[bytes]) -> None:
        """Let the user ``app`` read and write these keys."""
        for prefix in prefixes:
            permission = authpb.Permission(permType="READWRITE", **_to_range(prefix))
            self.call(
                rpc.ROLE_GRANT, pb.AuthRoleGrantPermissionRequest(name="app", perm=permission)
            )

    def forbid(self, prefixes: Iterable[bytes]) -> None:
        for prefix in prefixes:
            request = pb.AuthRoleRevokePermissionRequest(role="app", **_to_range(prefix))
            self.call(rpc.ROLE_REVOKE, request)

    def read(self, prefix: bytes) -> Sequence[Any]:
        return self.call(rpc.RANGE, pb.RangeRequest(**_to_range(prefix))).kvs

    def delete(self, prefix: bytes) -> None:
        self.call(rpc.DELETE, pb.DeleteRangeRequest(**_to_range(prefix)))

    def compact(self) -> None:
        """Compact beyond every revision that a client has seen, and the one after it."""
        for _ in range(2):
            revision = self.call(rpc.PUT, pb.PutRequest(key=b"elsewhere")).header.revision
        self.call(rpc.COMPACT, pb.CompactionRequest(revision=revision))

    def restore(self, prefix: bytes, backup: Sequence[Any]) -> None:
        """Bring back what `read` has returned, like a restore that raises the revision and marks
        the history as compacted. Unlike there, keys that have changed since get new revisions."""
        saved = {kv.key: kv for kv in backup}
        for kv in self.read(prefix):
            if kv.key not in saved or kv.create_revision != saved[kv.key].create_revision:
                self.call(rpc.DELETE, pb.DeleteRangeRequest(key=kv.key))
            elif kv == saved[kv.key]:
                del saved[kv.key]
        for kv in sorted(saved.values(), key=lambda kv: kv.create_revision):
            self.call(rpc.PUT, pb.PutRequest(key=kv.key, value=kv.value, lease=kv.lease))
        self.compact()


def _to_range(prefix: bytes) -> dict[str, bytes]:
    return {"key": prefix, "range_end": get_prefix_range_end(prefix)}
