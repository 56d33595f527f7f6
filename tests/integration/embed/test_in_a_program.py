"""What a program does to its embedded member: it forks, exits, patches Python, or sees it fail."""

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

from kvorum import AsyncClient, Client, Error, Refused, embed
from kvorum.common.config import ConfigError
from kvorum.member.backend.errors import LockedError
from kvorum.member.server.errors import BadDataDirectory
from kvorum.member.wal.errors import WriteFailed
from tests.harness.loops import story, until

pytestmark = pytest.mark.slow  # most tests start an interpreter

ANY: Final = "http://127.0.0.1:0"
PATIENCE: Final = 60
PREAMBLE: Final = f"""
import asyncio, os, socket, sys, threading, warnings
from kvorum import Client, embed
warnings.filterwarnings("ignore", ".*use of fork")
settings = dict(data_dir="data", listen_client_urls="{ANY}", log_level="error", bcrypt_cost=4)
"""


def settings(folder: Path) -> dict[str, Any]:
    return {"data_dir": folder / "data", "listen_client_urls": ANY, "log_level": "fatal"}


def output_of(program: str, folder: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


def fill_disk(folder: Path) -> None:
    """Make the next write to the log fail."""
    with open("/dev/full", "wb") as full:
        for link in Path("/proc/self/fd").iterdir():
            if link.resolve().match(f"{folder}/data/member/wal/*.wal"):
                os.dup2(full.fileno(), int(link.name), inheritable=False)


def test_a_failure_frees_the_files_and_is_reported(tmp_path: Path) -> None:
    told = SimpleQueue[BaseException]()
    with pytest.raises(WriteFailed) as raised:  # noqa: SIM117, PT012 - the end of the block raises
        with embed.run(on_fatal=told.put, **settings(tmp_path)) as member:
            with Client(member.client_url) as db:
                db.put("a", "1")
                fill_disk(tmp_path)
                with pytest.raises(Error):
                    db.put("a", "2")
            assert told.get(timeout=PATIENCE) is member.failure
            with embed.run(**settings(tmp_path)) as again, Client(again.client_url) as db:
                assert db.get("a", default="").text == "1"
    assert raised.value is member.failure
    with pytest.raises(WriteFailed):
        member.stop()


def test_the_block_s_own_error_mentions_the_failure(tmp_path: Path) -> None:
    with (  # noqa: PT012 - the note is added at the end of the block
        pytest.raises(Error, match="The embedded member has failed: WriteFailed"),
        embed.run(**settings(tmp_path)) as member,
        Client(member.client_url) as db,
    ):
        fill_disk(tmp_path)
        db.put("a", "1")


@story
async def test_a_failure_on_the_program_s_loop(tmp_path: Path) -> None:
    with pytest.raises(WriteFailed):  # noqa: PT012 - the end of the block raises
        async with embed.Member(embed.config(**settings(tmp_path))) as member:
            fill_disk(tmp_path)
            async with AsyncClient(member.client_url) as db:
                with pytest.raises(Error):
                    await db.put("a", "1")
            await until(lambda: member.failure)


def test_a_loop_that_ends_stops_its_member(tmp_path: Path) -> None:
    async def forget(number: int) -> None:
        member = embed.Member(embed.config(**settings(tmp_path)))
        await member.start()
        async with AsyncClient(member.client_url) as db:
            assert await db.count(prefix="") == number
            await db.put(str(number), "")

    for number in range(2):
        asyncio.run(forget(number))


def test_a_member_without_a_peer_port_stays_alone_until_it_gets_one(tmp_path: Path) -> None:
    with embed.run(**settings(tmp_path)) as member, Client(member.client_url) as db:
        assert member.config.listen_peer_urls == ()
        with pytest.raises(Refused, match="no peer address"):
            db.cluster.add_member("http://127.0.0.1:1")
    with (
        embed.run(listen_peer_urls=ANY, **settings(tmp_path)) as member,
        Client(member.client_url) as db,
    ):
        [own] = db.cluster.members()
        db.cluster.update_member(own.id, str(member.config.listen_peer_urls[0]))
        db.cluster.add_member("http://127.0.0.1:1", learner=True)


def test_threads_use_the_member_after_the_last_line_and_then_it_stops(tmp_path: Path) -> None:
    program = """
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
    assert output_of(PREAMBLE + program, tmp_path) == "served\n"
    assert "closed etcd server" in (tmp_path / "log").read_text()
    with embed.run(**settings(tmp_path)) as member, Client(member.client_url) as db:
        assert [entry.key for entry in db.range(prefix="")] == ["late"]


def test_a_child_holds_nothing_and_its_exit_changes_nothing(tmp_path: Path) -> None:
    """Three members with connections to each other, a client and a sidecar."""
    program = """
from kvorum import AsyncClient
from kvorum.common.helpers import Helper

def held():
    links = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd"))
    return {os.readlink(link) for link in links if os.path.exists(link)}

async def main():
    before = held()
    async with embed.Cluster(3, log_level="fatal", heartbeat_interval=20) as cluster:
        first = cluster.members[0]
        first.server.sidecar.keep()
        while first.server.sidecar._connection is None:
            await asyncio.sleep(0.01)
        helper = Helper("json.tool")
        visitor = socket.create_connection(("127.0.0.1", first.config.listen_client_urls[0].port))
        before.add(os.readlink(f"/proc/self/fd/{visitor.fileno()}"))
        while not first._clients.servers[0].links:
            await asyncio.sleep(0.01)
        if not (child := os.fork()):
            print(sorted(one for one in held() - before - {os.devnull} if "eventfd" not in one))
            sys.stdout.flush()
            await cluster.stop()
            await first.stop()
            import atexit
            atexit._run_exitfuncs()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        helper.close()
        visitor.close()
        assert os.path.exists(first.config.wal_path)
        async with AsyncClient(first.client_url) as db:
            await db.put("a", "1")

asyncio.run(main())
"""
    assert output_of(PREAMBLE + program, tmp_path) == "[]\n"


def test_a_child_leaves_the_block_or_runs_its_own_member(tmp_path: Path) -> None:
    program = """
socket.setdefaulttimeout(60)
ours, theirs = socket.socketpair()
ours.setblocking(True)
with embed.run(**settings) as member, Client(member.client_url) as db:
    db.put("a", "1")
    if not (leaving := os.fork()):
        sys.exit()
    assert os.waitpid(leaving, 0)[1] == 0
    assert os.get_blocking(ours.fileno())
    db.put("a", "2")
    if not (other := os.fork()):
        with embed.run(**settings | dict(data_dir="own")) as own, Client(own.client_url) as mine:
            print(db.get("a").text, mine.get("a"))
        sys.exit()
    assert os.waitpid(other, 0)[1] == 0
"""
    assert output_of(PREAMBLE + program, tmp_path) == "2 None\n"


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "from gevent import monkey; monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
    ids=["gevent", "eventlet"],
)
def test_green_threads_are_refused(tmp_path: Path, library: str, patch: str) -> None:
    program = """
try:
    embed.start(**settings)
except Exception as error:
    print(error)
"""
    quiet = "import warnings; warnings.simplefilter('ignore')\n"
    assert f"{library} has monkey-patched" in output_of(
        quiet + patch + PREAMBLE + program, tmp_path
    )


def test_a_deleted_directory_stops_the_member(tmp_path: Path) -> None:
    told = SimpleQueue[BaseException]()
    member = embed.start(on_fatal=told.put, **settings(tmp_path))
    # In one step, because the member may be creating a file.
    shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"))
    assert "was deleted or moved while the member was running" in str(told.get(timeout=PATIENCE))
    with pytest.raises(FileNotFoundError):
        member.stop()


@pytest.mark.parametrize("files", ["snap/*.mdb", "wal/*.wal"])
def test_stop_reports_deleted_files(tmp_path: Path, files: str) -> None:
    with embed.run(**settings(tmp_path)) as member, Client(member.client_url) as db:
        db.cluster.defragment(db.cluster.members()[0].id)  # replacing the database is not a loss
    member = embed.start(**settings(tmp_path))
    for path in tmp_path.glob(f"data/member/{files}"):
        path.unlink()
    with pytest.raises(FileNotFoundError, match="was deleted or moved"):
        member.stop()


def test_a_path_that_goes_back_after_a_link(tmp_path: Path) -> None:
    (tmp_path / "releases" / "1").mkdir(parents=True)
    (tmp_path / "current").symlink_to(tmp_path / "releases" / "1")
    embed.start(**settings(tmp_path) | {"data_dir": f"{tmp_path}/current/../data"}).stop()
    assert (tmp_path / "releases" / "data" / "member").exists()


def test_a_request_to_rejoin_that_is_meant_for_another_member(tmp_path: Path) -> None:
    with embed.run(**settings(tmp_path)) as member, Client(member.client_url) as db:
        db.put("a", "kept")
        [own] = member.config.initial_advertise_peer_urls
    (tmp_path / "data" / "joining-again").write_text(f"{own} http://127.0.0.1:1\n")
    with embed.run(**settings(tmp_path)) as member, Client(member.client_url) as db:
        assert db.get("a").text == "kept"
    assert not (tmp_path / "data" / "joining-again").exists()


def test_a_broken_logger_does_not_stop_the_member(tmp_path: Path) -> None:
    class Broken(logging.Logger):
        def isEnabledFor(self, level: int) -> bool:
            raise RuntimeError

    try:
        with pytest.raises(TypeError, match="requires a logger"):
            embed.log_to("kvorum")  # type: ignore[arg-type]
        embed.log_to(Broken("broken"))
        embed.start(**settings(tmp_path) | {"log_level": "info"}).stop()
    finally:
        embed.log_to(None)


def test_mistakes_are_explained(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="on_fatal must be a function"):
        embed.start(on_fatal=3, **settings(tmp_path))  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="data_dir must not be empty"):
        embed.config(data_dir="")
    with embed.run(**settings(tmp_path)), pytest.raises(LockedError, match="in this program"):
        embed.start(**settings(tmp_path))
    for name, owner in (("kvorumctl.env", "`kvorum up`"), ("copy.json", "embed.join")):
        (tmp_path / name).touch()
        with pytest.raises(BadDataDirectory, match=f"belongs to {owner}"):
            embed.start(**settings(tmp_path) | {"data_dir": tmp_path})
