"""Helpers that create data directories in various states and bootstrap a member from them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.bootstrap.dns_resolver import DnsResolver
from kvorum._member.bootstrap.startup import BootState, bootstrap
from kvorum._member.config import ServerConfig, make_config, parse_urls
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.membership.v2store import encode_v2_store
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.raft.types import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._member.server.apply.meta_bucket import write_consistent_index
from kvorum._member.wal.snapshot_record import SnapshotRecord

PEER_URL = "http://127.0.0.1:22380"
# etcd derives this member ID from `PEER_URL` and the cluster token "tok1".
LOCAL_ID = MemberID(0xFCE4CCDB9802DA4A)


def make_member_config(directory: Path, **settings: Any) -> ServerConfig:
    settings = {
        "name": "m",
        "data_dir": str(directory / "data"),
        "initial_advertise_peer_urls": parse_urls(PEER_URL),
        "initial_cluster_token": "tok1",
        "unsafe_no_fsync": True,
        **settings,
    }
    return make_config(**settings)


async def _run_bootstrap(
    config: ServerConfig, loop: asyncio.AbstractEventLoop, resolver: DnsResolver | None
) -> BootState:
    http = HttpClient()
    try:
        return await bootstrap(config, loop, http, resolver)
    finally:
        await http.close()


@contextmanager
def boot_member(config: ServerConfig, resolver: DnsResolver | None = None) -> Iterator[BootState]:
    loop = asyncio.new_event_loop()
    try:
        booted = loop.run_until_complete(_run_bootstrap(config, loop, resolver))
        try:
            yield booted
        finally:
            booted.wal.close()
            booted.backend.close()
    finally:
        loop.close()


def expect_boot_error(
    config: ServerConfig, error_type: type[Exception], resolver: DnsResolver | None = None
) -> str:
    """Assert that bootstrap fails, and return the error message.

    Bootstrap runs twice, to check that a failed start releases all files.
    """
    messages = []
    for _ in range(2):
        with pytest.raises(error_type) as exc_info, boot_member(config, resolver):
            raise AssertionError("bootstrap succeeded unexpectedly")
        messages.append(str(exc_info.value))
    assert messages[0] == messages[1]
    return messages[0]


def get_snap_dir(config: ServerConfig) -> Path:
    return Path(config.snap_dir)


def get_wal_dir(config: ServerConfig) -> Path:
    return Path(config.wal_path)


def append_entries(booted: BootState, count: int, *, commit: int | None = None) -> None:
    first = booted.storage.last_index() + 1
    entries = [Entry(Term(2), Index(first + i), EntryType.NORMAL, b"") for i in range(count)]
    booted.storage.append(entries)
    last = booted.storage.last_index()
    state = HardState(Term(2), booted.cluster.local, Index(last if commit is None else commit))
    booted.wal.write(booted.wal.encode(state, entries))


def mark_applied(booted: BootState, index: int) -> None:
    """Update the database as if the log had been applied up to `index`."""
    cluster = RaftCluster(booted.cluster.id, booted.cluster.local, booted.backend)
    cluster.add(ClusterMember(booted.cluster.local, (PEER_URL,), "m", ("http://c:1",)))
    write_consistent_index(booted.backend, Index(index), Term(2))


def write_snapshot(
    booted: BootState, index: int, *, record: bool = True, peers: tuple[MemberID, ...] = ()
) -> None:
    metadata = SnapshotMetadata(ConfState((*peers, booted.cluster.local)), Index(index), Term(2))
    booted.snapshots.save(Snapshot(encode_v2_store(()), metadata))
    if record:
        booted.wal.write(booted.wal.encode_snapshot(SnapshotRecord.from_metadata(metadata)))


def create_data_dir(
    config: ServerConfig, *, entries: int = 20, applied: int = 20, snapshot: int = 0
) -> None:
    """Create a data directory with `entries` log entries, applied up to index `applied`."""
    with boot_member(config) as booted:
        append_entries(booted, entries - 1)
        if applied:
            mark_applied(booted, applied)
        if snapshot:
            write_snapshot(booted, snapshot)
