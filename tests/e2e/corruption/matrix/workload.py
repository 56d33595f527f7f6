"""Writes to every table, and checks that each member has what was acknowledged."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from threading import Event, Thread
from typing import Any

import pytest

from kvorum.common.errors import DamagedRecord
from kvorum.common.pb import authpb
from kvorum.common.pb import etcdserverpb as pb
from tests.e2e.corruption.matrix.node import Node
from tests.harness.rpc import (
    ALARM,
    AUTH_ENABLE,
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    PUT,
    RANGE,
    TXN,
    RpcFailed,
    rpc_of,
)

USER_ADD, USER_DELETE, USER_GET, USER_LIST, USER_GRANT, ROLE_ADD, ROLE_GET, ROLE_GRANT = (
    rpc_of("Auth", name, f"Auth{name}")
    for name in [
        "UserAdd",
        "UserDelete",
        "UserGet",
        "UserList",
        "UserGrantRole",
        "RoleAdd",
        "RoleGet",
        "RoleGrantPermission",
    ]
)
ROLE_REVOKE = rpc_of("Auth", "RoleRevokePermission", "AuthRoleRevokePermission")
PASSWORD = "for-the-reader"
KEYS = 40
FREQUENT_SNAPSHOTS = 25
"""The value of ``--snapshot-count`` in the runs that set it."""
KEPT_LEASE, REVOKED_LEASE = 1001, 1002


class Workload:
    """``expected`` has the values that each key may have; None means that it may be missing."""

    def __init__(self) -> None:
        self.expected: dict[bytes, set[bytes | None]] = {}
        self.stale_reads: list[str] = []
        self._numbers = count(1)
        self._lost: set[bytes] = set()
        self._revisions: dict[bytes, int] = {}  # of the last change to each key

    def _put(self, node: Node, key: bytes, value: bytes, lease: int = 0) -> int:
        revision = node.retry(PUT, key=key, value=value, lease=lease).header.revision
        self.expected[key], self._revisions[key] = {value}, revision
        return int(revision)

    def _compact(self, node: Node, revision: int) -> None:
        node.retry(COMPACT, "has been compacted", revision=revision, physical=True)

    def write_first_part(self, node: Node) -> None:
        """Write what a backup, or etcd's database, will contain."""
        users = {"reader": PASSWORD, "leaver": PASSWORD}
        if node.home is None:
            users["root"] = node.access.password
        for name, password in users.items():
            node.retry(USER_ADD, "already exists", name=name, password=password)
            node.retry(ROLE_ADD, "already exists", name=name)
            node.retry(USER_GRANT, user=name, role=name)
        for key in (b"kept", b"revoked"):
            node.retry(ROLE_GRANT, name="reader", perm=authpb.Permission(key=key))
        node.retry(AUTH_ENABLE)
        for lease in (KEPT_LEASE, REVOKED_LEASE):
            node.retry(LEASE_GRANT, "already exists", ID=lease, TTL=3600)
            self._put(node, b"leased-%d" % lease, b"leased", lease)
        for number in range(KEYS):
            self._put(node, b"key-%02d" % number, b"first-%02d " % number * 20)

    def create_files(self, node: Node) -> None:
        """Make all members write their index, and a snapshot if they take frequent ones."""
        for _ in range(FREQUENT_SNAPSHOTS + 1):
            revision = self._put(node, b"kept", b"")
        self._compact(node, revision - 5)

    def write_second_part(self, node: Node) -> None:
        """Change every table, so that an older copy of any page is wrong."""
        node.retry(USER_DELETE, "not found", name="leaver")
        node.retry(ROLE_REVOKE, "not granted", role="reader", key=b"revoked")
        node.retry(LEASE_REVOKE, "not found", ID=REVOKED_LEASE)
        self._record_deletion(node, b"leased-%d" % REVOKED_LEASE)
        for number in range(0, KEYS, 2):
            revision = self._put(node, b"key-%02d" % number, b"second-%02d " % number * 20)
        for number in range(1, KEYS, 8):
            node.retry(DELETE_RANGE, key=b"key-%02d" % number)
            self._record_deletion(node, b"key-%02d" % number)
        self._compact(node, revision - 5)

    def _record_deletion(self, node: Node, key: bytes) -> None:
        self.expected[key] = {None}
        self._revisions[key] = node.retry(RANGE, key=key).header.revision

    def set_alarm(self, node: Node, is_on: bool) -> None:
        action = pb.AlarmRequest.ACTIVATE if is_on else pb.AlarmRequest.DEACTIVATE
        node.retry(ALARM, action=action, memberID=1, alarm=pb.NOSPACE)

    def allow_loss(self, prefix: bytes) -> None:
        """Accept that the keys with this prefix are missing or outdated, as the operator has."""
        for key in list(self.expected):
            if key.startswith(prefix):
                del self.expected[key]

    def allow_loss_of(self, revisions: Collection[int]) -> None:
        """Accept that the changes of these revisions are lost, as ``salvage`` has reported."""
        for key, revision in list(self._revisions.items()):
            if revision in revisions:
                self.expected.pop(key, None)
                self._lost.add(key)

    @contextmanager
    def in_background(self, nodes: Callable[[], list[Node]], victim: Node) -> Iterator[None]:
        """Write to any of the nodes, and read from the victim, whether they are running or not."""
        done = Event()

        def repeat(step: Callable[[], None]) -> None:
            while not done.wait(0.1):
                with suppress(RpcFailed):
                    step()

        steps = (lambda: self._write(random.choice(nodes())), lambda: self._read(victim))
        threads = [Thread(target=repeat, args=[step]) for step in steps]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()

    def _write(self, node: Node) -> None:
        """Write a new key, in a transaction whose result depends on an old record."""
        number = next(self._numbers)
        key, old = b"new-%05d" % number, b"key-%02d" % (number * 2 % KEYS)
        compare = pb.Compare(key=old, target="VALUE", result="GREATER", value=b"first")
        put = pb.RequestOp(request_put=pb.PutRequest(key=key, value=key))
        self.expected[key] = {key, None}
        response = node.call(TXN, 1.0, compare=[compare], success=[put])
        if response.succeeded:
            self.expected[key], self._revisions[key] = {key}, response.header.revision
        elif old not in self._lost:
            self.stale_reads.append(f"a transaction on {node.name} did not find {old!r}")

    def _read(self, node: Node) -> None:
        expected = self.expected.copy()
        found = _values(node.call(RANGE, 1.0, key=b"k", range_end=b"o"))
        if wrong := _wrong_keys(expected, found):
            self.stale_reads.append(f"{node.name} returned wrong values for {wrong}")

    def rewrite_damaged_keys(self, node: Node) -> bool:
        """Follow doctor's advice if records are damaged, and return whether any were."""
        if node.retry(HASH_KV, DamagedRecord.message) is not True:
            return False
        for key in list(self.expected):
            if node.retry(RANGE, DamagedRecord.message, key=key) is True:
                self._put(node, key, b"again")
        self._compact(node, self._put(node, b"kept", b""))
        return True

    def check(self, node: Node) -> object:
        """Check a member's data, and return a value that must be equal on all members."""
        response = node.retry(RANGE, key=b"\0", range_end=b"\0")
        wrong = _wrong_keys(self.expected, _values(response))
        assert not wrong, f"{node.name} has lost the writes of {wrong}"
        self.check_tables(node)
        kvs = [kv.SerializeToString() for kv in response.kvs]
        return response.header.revision, kvs, node.retry(HASH_KV).hash

    def check_tables(self, node: Node) -> None:
        """Check everything except the keys."""
        users = set(node.retry(USER_LIST).users)
        assert "leaver" not in users, f"{node.name} has a deleted user"
        assert list(node.retry(USER_GET, name="reader").roles) == ["reader"]
        assert [one.key for one in node.retry(ROLE_GET, role="reader").perm] == [b"kept"]
        assert [one.ID for one in node.retry(LEASE_LEASES).leases] == [KEPT_LEASE]
        assert not node.retry(ALARM).alarms, f"{node.name} has an alarm"
        token = node.log_in("reader", PASSWORD)
        node.call_as(token, RANGE, key=b"kept")
        for user, expected in ((token, "permission denied"), ("", "user name is empty")):
            with pytest.raises(RpcFailed, match=expected):
                node.call_as(user, RANGE, key=b"revoked")


def _values(response: Any) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in response.kvs}


def _wrong_keys(expected: dict[bytes, set[bytes | None]], found: dict[bytes, bytes]) -> list[bytes]:
    return [key for key, values in expected.items() if found.get(key) not in values]
