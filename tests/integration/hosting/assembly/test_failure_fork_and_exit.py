"""Test what happens when an embedded member fails, and when the host application forks, exits or
monkey-patches Python."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import subprocess
import sys
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

import pytest

from harness.async_runner import async_test, poll_until
from harness.user_project import ROOT
from kvorum import AsyncClient, Client, Error, InvalidRequest, embed
from kvorum._member.backend.errors import DatabaseLockedError
from kvorum._member.config import ConfigError
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum._member.wal.errors import WALWriteError

pytestmark = pytest.mark.slow  # most tests start an interpreter

ANY_PORT_URL: Final = "http://127.0.0.1:0"
TIMEOUT_SECONDS: Final = 60
SCRIPT_PREAMBLE: Final = f"""
import asyncio, os, socket, sys, threading, warnings
from kvorum import Client, embed
warnings.filterwarnings("ignore", ".*use of fork")
settings = dict(
    data_dir="data", listen_client_urls="{ANY_PORT_URL}", log_level="error", bcrypt_cost=4
)
"""


def make_settings(directory: Path) -> dict[str, Any]:
    return {
        "data_dir": directory / "data",
        "listen_client_urls": ANY_PORT_URL,
        "log_level": "fatal",
    }


def run_script(script: str, directory: Path) -> str:
    result = subprocess.run(
        [sys.executable, "-c", script],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout


def simulate_full_disk(directory: Path) -> None:
    """Make the next WAL write fail with ENOSPC."""
    with open("/dev/full", "wb") as full:
        for link in Path("/proc/self/fd").iterdir():
            if link.resolve().match(f"{directory}/data/member/wal/*.wal"):
                os.dup2(full.fileno(), int(link.name), inheritable=False)


def test_failure_is_reported_and_releases_files(tmp_path: Path) -> None:
    failures = SimpleQueue[BaseException]()
    with pytest.raises(WALWriteError) as raised:  # noqa: SIM117, PT012 - raised on block exit
        with embed.run(on_fatal=failures.put, **make_settings(tmp_path)) as member:
            with Client(member.client_url) as db:
                db.put("a", "1")
                simulate_full_disk(tmp_path)
                with pytest.raises(Error):
                    db.put("a", "2")
            assert failures.get(timeout=TIMEOUT_SECONDS) is member.failure
            with (
                embed.run(**make_settings(tmp_path)) as restarted,
                Client(restarted.client_url) as db,
            ):
                assert db.get("a", default="").text == "1"
    assert raised.value is member.failure
    with pytest.raises(WALWriteError):
        member.stop()


def test_error_in_with_block_mentions_member_failure(tmp_path: Path) -> None:
    with (  # noqa: PT012 - the note is added at the end of the block
        pytest.raises(Error, match="The embedded member has failed: WALWriteError"),
        embed.run(**make_settings(tmp_path)) as member,
        Client(member.client_url) as db,
    ):
        simulate_full_disk(tmp_path)
        db.put("a", "1")


@async_test
async def test_async_member_raises_failure_on_exit(tmp_path: Path) -> None:
    with pytest.raises(WALWriteError):  # noqa: PT012 - raised on block exit
        async with embed.Member(embed.config(**make_settings(tmp_path))) as member:
            simulate_full_disk(tmp_path)
            async with AsyncClient(member.client_url) as db:
                with pytest.raises(Error):
                    await db.put("a", "1")
            await poll_until(lambda: member.failure)


def test_member_stops_when_event_loop_ends(tmp_path: Path) -> None:
    async def start_without_stopping(number: int) -> None:
        member = embed.Member(embed.config(**make_settings(tmp_path)))
        await member.start()
        async with AsyncClient(member.client_url) as db:
            assert await db.count(prefix="") == number
            await db.put(str(number), "")

    for number in range(2):
        asyncio.run(start_without_stopping(number))


def test_adding_members_requires_peer_port(tmp_path: Path) -> None:
    with embed.run(**make_settings(tmp_path)) as member, Client(member.client_url) as db:
        assert member.config.listen_peer_urls == ()
        with pytest.raises(InvalidRequest, match="no peer address"):
            db.cluster.add_member("http://127.0.0.1:1")
    with (
        embed.run(listen_peer_urls=ANY_PORT_URL, **make_settings(tmp_path)) as member,
        Client(member.client_url) as db,
    ):
        [member_info] = db.cluster.members()
        db.cluster.update_member(member_info.id, str(member.config.listen_peer_urls[0]))
        db.cluster.add_member("http://127.0.0.1:1", learner=True)


def test_member_serves_other_threads_after_main_thread_exits(tmp_path: Path) -> None:
    script = """
from contextlib import ExitStack
member = embed.start(**settings | dict(log_level="info", log_outputs="log"))
os.chdir("/")
db, stack = Client(member.client_url), ExitStack()
db.put("held", "", lease=stack.enter_context(db.lease(ttl=600)))

def late():
    threading.main_thread().join()
    db.auth.add_user("ada", password="secret")  # the member hashes it in a thread pool
    db.put("late", "")
    print("served")

threading.Thread(target=late).start()
"""
    assert run_script(SCRIPT_PREAMBLE + script, tmp_path) == "served\n"
    assert "closed etcd server" in (tmp_path / "log").read_text()
    with embed.run(**make_settings(tmp_path)) as member, Client(member.client_url) as db:
        assert [entry.key for entry in db.range(prefix="")] == ["late"]


def test_forked_child_inherits_no_files_and_does_not_stop_members(tmp_path: Path) -> None:
    """Fork a process that has three connected members, a client connection and a sidecar."""
    script = """
from kvorum import AsyncClient
from kvorum._common.worker_processes import Worker
from harness.embedded_cluster import Cluster

def open_fds():
    links = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd"))
    return {os.readlink(link) for link in links if os.path.exists(link)}

async def main():
    before = open_fds()
    async with Cluster(3, log_level="fatal", heartbeat_interval=20) as cluster:
        first = cluster.members[0]
        first.server.sidecar.keep_running()
        while first.server.sidecar._connection is None:
            await asyncio.sleep(0.01)
        worker = Worker()
        await asyncio.to_thread(worker.call, int)
        client = socket.create_connection(("127.0.0.1", first.config.listen_client_urls[0].port))
        before.add(os.readlink(f"/proc/self/fd/{client.fileno()}"))
        while not first._client_listeners.servers[0].connections:
            await asyncio.sleep(0.01)
        if not (child := os.fork()):
            print(sorted(fd for fd in open_fds() - before - {os.devnull} if "eventfd" not in fd))
            sys.stdout.flush()
            await cluster.stop()
            await first.stop()
            import atexit
            atexit._run_exitfuncs()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        worker.close()
        client.close()
        assert os.path.exists(first.config.wal_path)
        async with AsyncClient(first.client_url) as db:
            await db.put("a", "1")

asyncio.run(main())
"""
    script = f"import sys\nsys.path.append({str(ROOT)!r})\n{script}"
    assert run_script(SCRIPT_PREAMBLE + script, tmp_path) == "[]\n"


def test_forked_child_can_exit_or_run_its_own_member(tmp_path: Path) -> None:
    script = """
socket.setdefaulttimeout(60)
local_end, remote_end = socket.socketpair()
local_end.setblocking(True)
with embed.run(**settings) as member, Client(member.client_url) as db:
    db.put("a", "1")
    if not (leaving := os.fork()):
        sys.exit()
    assert os.waitpid(leaving, 0)[1] == 0
    assert os.get_blocking(local_end.fileno())
    db.put("a", "2")
    if not (other := os.fork()):
        with embed.run(**settings | dict(data_dir="own")) as own, Client(own.client_url) as mine:
            print(db.get("a").text, mine.get("a"))
        sys.exit()
    assert os.waitpid(other, 0)[1] == 0
"""
    assert run_script(SCRIPT_PREAMBLE + script, tmp_path) == "2 None\n"


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "from gevent import monkey; monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
    ids=["gevent", "eventlet"],
)
def test_green_threads_are_rejected(tmp_path: Path, library: str, patch: str) -> None:
    script = """
try:
    embed.start(**settings)
except Exception as error:
    print(error)
"""
    quiet = "import warnings; warnings.simplefilter('ignore')\n"
    assert f"{library} has monkey-patched" in run_script(
        quiet + patch + SCRIPT_PREAMBLE + script, tmp_path
    )


@pytest.mark.parametrize(
    "start",
    ["embed.start(**settings)", "asyncio.run(embed.Member(embed.config(**settings)).start())"],
    ids=["blocking", "async"],
)
def test_member_refuses_to_run_without_assertions(tmp_path: Path, start: str) -> None:
    command = [sys.executable, "-O", "-c", SCRIPT_PREAMBLE + start]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=TIMEOUT_SECONDS)
    assert b"StartError: a member will not run under python -O" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_deleting_data_dir_stops_member(tmp_path: Path) -> None:
    failures = SimpleQueue[BaseException]()
    member = embed.start(on_fatal=failures.put, **make_settings(tmp_path))
    # Rename first to make the removal atomic, because the member may be creating a file.
    shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"))
    assert "was deleted or moved while the member was running" in str(
        failures.get(timeout=TIMEOUT_SECONDS)
    )
    with pytest.raises(FileNotFoundError):
        member.stop()


@pytest.mark.parametrize("files", ["snap/*.mdb", "wal/*.wal"])
def test_stop_reports_deleted_files(tmp_path: Path, files: str) -> None:
    with embed.run(**make_settings(tmp_path)) as member, Client(member.client_url) as db:
        # Defragmentation replaces the database file. The member must not mistake that for a
        # deletion.
        db.cluster.defragment(db.cluster.members()[0].id)
    member = embed.start(**make_settings(tmp_path))
    for path in tmp_path.glob(f"data/member/{files}"):
        path.unlink()
    with pytest.raises(FileNotFoundError, match="was deleted or moved"):
        member.stop()


def test_data_dir_resolves_dotdot_after_symlink(tmp_path: Path) -> None:
    (tmp_path / "releases" / "1").mkdir(parents=True)
    (tmp_path / "current").symlink_to(tmp_path / "releases" / "1")
    embed.start(**make_settings(tmp_path) | {"data_dir": f"{tmp_path}/current/../data"}).stop()
    assert (tmp_path / "releases" / "data" / "member").exists()


def test_broken_logger_does_not_stop_member(tmp_path: Path) -> None:
    class BrokenLogger(logging.Logger):
        def isEnabledFor(self, level: int) -> bool:
            raise RuntimeError

    try:
        with pytest.raises(TypeError, match="requires a logger"):
            embed.log_to("kvorum")
        embed.log_to(BrokenLogger("broken"))
        embed.start(**make_settings(tmp_path) | {"log_level": "info"}).stop()
    finally:
        embed.log_to(None)


def test_misuse_raises_descriptive_errors(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="on_fatal must be a function"):
        embed.start(on_fatal=3, **make_settings(tmp_path))
    with pytest.raises(ConfigError, match="data_dir must not be empty"):
        embed.config(data_dir="")
    with (
        embed.run(**make_settings(tmp_path)),
        pytest.raises(DatabaseLockedError, match="in this program"),
    ):
        embed.start(**make_settings(tmp_path))
    for name, owner in (("kvorumctl.env", "`kvorum up`"), ("instance.json", "embed.join")):
        (tmp_path / name).touch()
        with pytest.raises(BadDataDirectoryError, match=f"belongs to {owner}"):
            embed.start(**make_settings(tmp_path) | {"data_dir": tmp_path})
