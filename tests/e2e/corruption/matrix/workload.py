"""Writes to every table, and checks that each member has all acknowledged writes."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from threading import Event, Thread
from typing import Any

import pytest

from harness.grpc_client import (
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
    RpcFailedError,
    make_rpc_method,
)
from kvorum._common.errors import CorruptRecord
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Compare, Get, Put, Txn
from tests.e2e.corruption.matrix.authenticated_member import AuthenticatedMember
from tests.e2e.corruption.matrix.history_recorder import HistoryRecorder

USER_ADD, USER_DELETE, USER_GET, USER_LIST, USER_GRANT, ROLE_ADD, ROLE_GET, ROLE_GRANT = (
    make_rpc_method("Auth", name, f"Auth{name}")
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
ROLE_REVOKE = make_rpc_method("Auth", "RoleRevokePermission", "AuthRoleRevokePermission")
USER_PASSWORD = "for-the-reader"
KEY_COUNT = 40
LOW_SNAPSHOT_COUNT = 25
"""The value of ``--snapshot-count`` in the cases that take frequent snapshots."""
LIVE_LEASE_ID, REVOKED_LEASE_ID = 1001, 1002
BACKGROUND_TIMEOUT_SECONDS = 1.0


class VerifyingWorkload:
    """Writes test data and verifies it.

    ``expected`` maps each key to the set of acceptable values. If the set contains None, the key is
    allowed to be missing.
    """

    def __init__(self) -> None:
        self.expected: dict[bytes, set[bytes | None]] = {}
        self.stale_reads: list[str] = []
        self.history = HistoryRecorder()
        self._numbers = count(1)
        self._lost_keys: set[bytes] = set()
        self._revisions: dict[bytes, int] = {}  # the last revision of each key

    def _put(self, node: AuthenticatedMember, key: bytes, value: bytes, lease: int = 0) -> int:
        revision = node.call_with_retry(PUT, key=key, value=value, lease=lease).header.revision
        self.expected[key], self._revisions[key] = {value}, revision
        return int(revision)

    def _compact(self, node: AuthenticatedMember, revision: int) -> None:
        node.call_with_retry(COMPACT, "has been compacted", revision=revision, physical=True)

    def write_initial_data(self, node: AuthenticatedMember) -> None:
        """Create the initial users, leases and keys. This runs before any backup or migration from
        etcd."""
        users = {"reader": USER_PASSWORD, "leaver": USER_PASSWORD}
        if node.up_dir is None:
            users["root"] = node.credentials.password
        for name, password in users.items():
            node.call_with_retry(USER_ADD, "already exists", name=name, password=password)
            node.call_with_retry(ROLE_ADD, "already exists", name=name)
            node.call_with_retry(USER_GRANT, user=name, role=name)
        for key in (b"kept", b"revoked"):
            node.call_with_retry(ROLE_GRANT, name="reader", perm=authpb.Permission(key=key))
        node.call_with_retry(AUTH_ENABLE)
        for lease in (LIVE_LEASE_ID, REVOKED_LEASE_ID):
            node.call_with_retry(LEASE_GRANT, "already exists", ID=lease, TTL=3600)
            self._put(node, b"leased-%d" % lease, b"leased", lease)
        for number in range(KEY_COUNT):
            self._put(node, b"key-%02d" % number, b"first-%02d " % number * 20)

    def force_index_and_snapshot_files(self, node: AuthenticatedMember) -> None:
        """Make all members write their key index to disk. If ``--snapshot-count`` is low, they also
        take a snapshot."""
        for _ in range(LOW_SNAPSHOT_COUNT + 1):
            revision = self._put(node, b"kept", b"")
        self._compact(node, revision - 5)

    def modify_all_tables(self, node: AuthenticatedMember) -> None:
        """Change every table, so that rolling back any page results in stale data."""
        node.call_with_retry(USER_DELETE, "not found", name="leaver")
        node.call_with_retry(ROLE_REVOKE, "not granted", role="reader", key=b"revoked")
        node.call_with_retry(LEASE_REVOKE, "not found", ID=REVOKED_LEASE_ID)
        self._record_deletion(node, b"leased-%d" % REVOKED_LEASE_ID)
        for number in range(0, KEY_COUNT, 2):
            revision = self._put(node, b"key-%02d" % number, b"second-%02d " % number * 20)
        for number in range(1, KEY_COUNT, 8):
            node.call_with_retry(DELETE_RANGE, key=b"key-%02d" % number)
            self._record_deletion(node, b"key-%02d" % number)
        self._compact(node, revision - 5)

    def _record_deletion(self, node: AuthenticatedMember, key: bytes) -> None:
        self.expected[key] = {None}
        self._revisions[key] = node.call_with_retry(RANGE, key=key).header.revision

    def set_alarm(self, node: AuthenticatedMember, is_on: bool) -> None:
        action = pb.AlarmRequest.ACTIVATE if is_on else pb.AlarmRequest.DEACTIVATE
        node.call_with_retry(ALARM, action=action, memberID=1, alarm=pb.NOSPACE)

    def allow_loss_of_prefix(self, prefix: bytes) -> None:
        """Stop checking the keys with this prefix, because the operator has accepted their loss."""
        for key in list(self.expected):
            if key.startswith(prefix):
                del self.expected[key]

    def allow_loss_of_revisions(self, revisions: Collection[int]) -> None:
        """Stop checking the keys that were last changed in ``revisions``. Call this after
        ``salvage`` has dropped those revisions."""
        for key, revision in list(self._revisions.items()):
            if revision in revisions:
                self.expected.pop(key, None)
                self._lost_keys.add(key)

    def start_history(self, node: AuthenticatedMember) -> None:
        self.history.set_initial_state(node.call_with_retry(RANGE, key=b"\0", range_end=b"\0"))

    @contextmanager
    def run_in_background(
        self, get_nodes: Callable[[], list[AuthenticatedMember]], victim: AuthenticatedMember
    ) -> Iterator[None]:
        """Continuously write to the nodes and read from the victim in the background. The requests
        continue even while members are down."""
        stopped = Event()

        def repeat_until_stopped(step: Callable[[], None]) -> None:
            while not stopped.wait(0.1):
                with suppress(RpcFailedError):
                    step()

        steps = (
            lambda: self._write_new_key(random.choice(get_nodes())),
            lambda: self._read_and_verify(victim),
        )
        threads = [Thread(target=repeat_until_stopped, args=[step]) for step in steps]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            for thread in threads:
                thread.join()

    def _send_request(self, node: AuthenticatedMember, request: Get | Txn) -> Any:
        call = partial(node.call, timeout=BACKGROUND_TIMEOUT_SECONDS)
        return self.history.record_call(node.name, call, request)

    def _write_new_key(self, node: AuthenticatedMember) -> None:
        """Write a new key, in a transaction whose result depends on an old record."""
        number = next(self._numbers)
        key, old = b"new-%05d" % number, b"key-%02d" % (number * 2 % KEY_COUNT)
        txn = Txn((Compare(old, "value", ">", b"first"),), (Put(key, key),))
        self.expected[key] = {key, None}
        response = self._send_request(node, txn)
        if response.succeeded:
            self.expected[key], self._revisions[key] = {key}, response.header.revision
        elif old not in self._lost_keys:
            self.stale_reads.append(f"a transaction on {node.name} did not find {old!r}")

    def _read_and_verify(self, node: AuthenticatedMember) -> None:
        expected = self.expected.copy()
        actual = _get_values_by_key(self._send_request(node, Get(b"k", b"o")))
        if wrong_keys := _find_mismatched_keys(expected, actual):
            self.stale_reads.append(f"{node.name} returned wrong values for {wrong_keys}")

    def rewrite_corrupt_keys(self, node: AuthenticatedMember) -> bool:
        """Overwrite any keys that have corrupt records, as ``doctor`` recommends. Return True if
        corruption was found."""
        if node.call_with_retry(HASH_KV, CorruptRecord.message) is not True:
            return False
        self.history.stop()
        for key in list(self.expected):
            if node.call_with_retry(RANGE, CorruptRecord.message, key=key) is True:
                self._put(node, key, b"again")
        self._compact(node, self._put(node, b"kept", b""))
        return True

    def check_member_data(self, node: AuthenticatedMember) -> object:
        """Check a member's data, and return a summary that can be compared across members."""
        response = self.history.record_call(node.name, node.call_with_retry, Get(b"\0", b"\0"))
        wrong_keys = _find_mismatched_keys(self.expected, _get_values_by_key(response))
        assert not wrong_keys, f"{node.name} has lost the writes of {wrong_keys}"
        self.check_non_key_tables(node)
        kvs = [kv.SerializeToString() for kv in response.kvs]
        return response.header.revision, kvs, node.call_with_retry(HASH_KV).hash

    def check_non_key_tables(self, node: AuthenticatedMember) -> None:
        """Check a member's users, roles, leases and alarms."""
        users = set(node.call_with_retry(USER_LIST).users)
        assert "leaver" not in users, f"{node.name} has a deleted user"
        assert list(node.call_with_retry(USER_GET, name="reader").roles) == ["reader"]
        assert [perm.key for perm in node.call_with_retry(ROLE_GET, role="reader").perm] == [
            b"kept"
        ]
        assert [lease.ID for lease in node.call_with_retry(LEASE_LEASES).leases] == [LIVE_LEASE_ID]
        assert not node.call_with_retry(ALARM).alarms, f"{node.name} has an alarm"
        token = node.log_in("reader", USER_PASSWORD)
        node.call_with_token(token, RANGE, key=b"kept")
        for user, expected in ((token, "permission denied"), ("", "user name is empty")):
            with pytest.raises(RpcFailedError, match=expected):
                node.call_with_token(user, RANGE, key=b"revoked")


def _get_values_by_key(response: Any) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in response.kvs}


def _find_mismatched_keys(
    expected: dict[bytes, set[bytes | None]], actual: dict[bytes, bytes]
) -> list[bytes]:
    return [key for key, values in expected.items() if actual.get(key) not in values]
