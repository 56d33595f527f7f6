"""``embed.local``: who can use its directory, and how that becomes a cluster of ``embed.join``."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest

from kvorum import AccessDenied, InvalidRequest, embed
from kvorum.embed.join_supervisor import MemberSupervisor
from kvorum.provisioning.member_dir import AdminConnectionSettings, MemberDir
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    allocate_addresses,
)
from tests.harness.polling import wait_for

FORKING_PROGRAM = """
import os, signal, sys, time
from kvorum import embed

sys.executable = "/bin/false"  # as under uWSGI
db = embed.local(sys.argv[1], wait=False)
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
    assert db.with_options(timeout=60).get("from").text == "the child"
    while not db.ready:
        time.sleep(0.01)
else:
    signal.alarm(60)
    db.with_options(timeout=60).put("from", "the child")
    while not db.ready:
        time.sleep(0.01)
    os.kill(db._supervisor.latest._member_pid, signal.SIGKILL)
    while db.ready:
        time.sleep(0.01)
    while not db.ready:
        time.sleep(0.01)
"""

GEVENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import os, sys
from kvorum import embed

db = embed.local(sys.argv[1])
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
else:
    db.put("from", "the child")
"""


def load_access(directory: Path) -> AdminConnectionSettings:
    access = MemberDir(str(directory)).load_access()
    assert access is not None
    return access


def create_local(directory: Path) -> None:
    with embed.local(directory) as db:
        db.put("origin", directory.name)


def test_only_those_who_can_read_the_directory_get_in(tmp_path: Path) -> None:
    async def read() -> str:
        async with embed.local_async(tmp_path) as db:
            return (await db.get("key", default="")).text

    tmp_path.chmod(0o755)
    with embed.local(tmp_path) as db:
        db.put("key", "value")
        assert asyncio.run(read()) == "value"
        assert "value" in run_ctl(MemberDir(str(tmp_path)), "kvorumctl get key")
        access = load_access(tmp_path)
        url, port = access.endpoints, urlsplit(access.endpoints).port or 0
        with urlopen(
            f"{url}/ui/", context=ssl.create_default_context(cafile=access.cacert)
        ) as page:
            assert b"Kvorum" in page.read()

        with access.create_anonymous_client([url]) as stranger, pytest.raises(AccessDenied):
            stranger.get("key")
        assert not tmp_path.stat().st_mode & 0o077
        for offset in range(3):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.2", port + offset))
        with pytest.raises(InvalidRequest, match=rf"embed.local. Stop .*: {os.getpid()} \("):
            embed.join(allocate_addresses(3), secret=CLUSTER_SECRET, data_dir=tmp_path)

    with socket.create_server(("127.0.0.1", port)):  # another program has taken the port
        assert asyncio.run(read()) == "value"


def test_fork_follows_the_member_and_exit_stops_it(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORKING_PROGRAM, tmp_path]
    subprocess.run(command, timeout=TIMEOUT_SECONDS, check=True)
    last_run = (tmp_path / "kvorum.log").read_text().rpartition("restarting local member")[2]
    assert "closed etcd server" in last_run


def test_fork_uses_the_known_members_while_it_cannot_attach(tmp_path: Path) -> None:
    with embed.local(tmp_path) as db:
        if not (child := os.fork()):
            try:
                MemberSupervisor._run_thread = lambda _: None
                for _ in range(2):  # the first call begins to attach
                    db.with_options(timeout=30).put("key", "")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_fork_under_gevent_prints_no_traceback(tmp_path: Path) -> None:
    command = [sys.executable, "-c", GEVENT_PROGRAM, tmp_path]
    result = subprocess.run(command, timeout=TIMEOUT_SECONDS, check=True, capture_output=True)
    assert b"Traceback" not in result.stderr


@pytest.mark.long
def test_copy_of_a_directory_is_a_separate_store(tmp_path: Path) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    create_local(original)
    shutil.copytree(original, copy)
    with embed.local(copy) as copied:  # it takes the original's port
        assert load_access(copy).password != load_access(original).password
        assert copied.delete("origin")
        with embed.local(original, timeout=TIMEOUT_SECONDS) as db:
            assert db.get("origin")


def test_join_that_found_no_cluster_leaves_the_directory_usable(tmp_path: Path) -> None:
    addresses = allocate_addresses(3)
    with embed.join(
        addresses, secret=CLUSTER_SECRET, data_dir=tmp_path, address=addresses[0], wait=False
    ) as db:
        wait_for(lambda: "is not responding" in db.reason, "the wait", timeout=TIMEOUT_SECONDS)
    create_local(tmp_path)
    assert (urlsplit(load_access(tmp_path).endpoints).port or 0) >= 61000


@pytest.mark.long
def test_directory_adopts_a_secret_once(tmp_path: Path) -> None:
    create_local(tmp_path)
    addresses, old = allocate_addresses(1), load_access(tmp_path)
    with embed.join(addresses, secret=CLUSTER_SECRET, data_dir=tmp_path, members=1) as db:
        assert db.get("origin")
        outdated = load_access(tmp_path)._replace(password=old.password)
        with outdated.create_client() as client, pytest.raises(AccessDenied):
            client.get("origin")
        with pytest.raises(InvalidRequest, match=rf"different secret.*: {os.getpid()} \("):
            embed.join(addresses, secret=CLUSTER_SECRET * 2, data_dir=tmp_path, members=1)
        with pytest.raises(InvalidRequest, match=r"in use with embed\.join"):
            embed.local(tmp_path)
    with pytest.raises(InvalidRequest, match=r"embed\.local cannot use it"):
        embed.local(tmp_path)
    with pytest.raises(InvalidRequest, match="a different secret"):
        embed.join(addresses, secret=CLUSTER_SECRET * 2, data_dir=tmp_path, members=1)


@pytest.mark.long
def test_two_directories_with_data_are_never_merged(tmp_path: Path) -> None:
    addresses = allocate_addresses(3)

    def join(stack: ExitStack, *names: str) -> list[embed.InstanceClient]:
        clients = (
            embed.join(
                addresses, secret=CLUSTER_SECRET, data_dir=tmp_path / name, address=own, wait=False
            )
            for name, own in zip(names, addresses, strict=False)
        )
        return list(map(stack.enter_context, clients))

    def wait_for_reason(clients: list[embed.InstanceClient], text: str) -> None:
        wait_for(lambda: all(text in db.reason for db in clients), text, timeout=TIMEOUT_SECONDS)

    create_local(tmp_path / "kept")
    create_local(tmp_path / "other")
    with ExitStack() as stack:
        wait_for_reason(join(stack, "kept"), "is not responding")
    with ExitStack() as stack:
        wait_for_reason(join(stack, "kept", "other", "empty")[:2], "never merged")
    with embed.local(tmp_path / "other") as db:
        assert db.get("origin", default="").text == "other"
    with ExitStack() as stack:
        clients = join(stack, "kept", "second", "third")
        wait_for(lambda: all(db.ready for db in clients), "the cluster", timeout=TIMEOUT_SECONDS)
        assert len(clients[0].cluster.members()) == 3
        assert {db.get("origin", default="").text for db in clients} == {"kept"}
