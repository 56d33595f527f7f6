"""An application stays in control while ``embed.join`` waits, and learns why it does."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.free_ports import free_port
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV
from harness.user_project import ROOT
from kvorum import InvalidRequest, Unavailable, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import run_ctl, wait_for_advice
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterFactory,
    allocate_addresses,
    find_child_pids,
    kill_all,
    send_signal,
    start_all,
)

OTHER_SECRET = "another-secret-just-as-guessable"


def wait_for_reason(db: embed.InstanceClient, text: str) -> None:
    wait_for(lambda: text in db.reason, repr(text), timeout=TIMEOUT_SECONDS)


def test_documented_web_application_stops_while_it_waits(tmp_path: Path) -> None:
    page = (ROOT / "docs/guide/running.md").read_text()
    example = page[page.index("# asgi.py") :].partition("```")[0]
    addresses, log = allocate_addresses(3), tmp_path / "log"
    (tmp_path / "asgi.py").write_text(
        example.replace("data_dir=data", f"data_dir=data, address={addresses[0]!r}")
    )
    env = {"INSTANCES": ",".join(addresses), "SECRET": CLUSTER_SECRET, "DATA": f"{tmp_path}/data"}
    command = [sys.executable, "-m", "uvicorn", "asgi:app", f"--port={free_port()}"]
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=tmp_path, env=BASE_ENV | env, stderr=file) as server,
    ):
        try:
            wait_for(lambda: "waiting for the cluster" in log.read_text(), "the log", timeout=60)
            server.terminate()
            assert server.wait(TIMEOUT_SECONDS) in (0, -signal.SIGTERM)
        finally:
            server.kill()


def test_application_can_leave_at_any_moment(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"secret": CLUSTER_SECRET, "data_dir": tmp_path, "members": 1}
    addresses, before = allocate_addresses(1), set(find_child_pids(os.getpid()))

    async def run() -> None:
        for seconds in (0, 0.3, 0.8, 1.5):
            async with embed.join_async(addresses, wait=False, **settings):
                await asyncio.sleep(seconds)
            assert set(find_child_pids(os.getpid())) == before
        async with embed.join_async(addresses, wait=False, **settings) as db:
            assert not db.ready
            await db.with_options(timeout=TIMEOUT_SECONDS).put("key", "")

    asyncio.run(run())


def test_new_cluster_names_what_is_missing(tmp_path: Path) -> None:
    addresses = allocate_addresses(4)

    def join(number: int, **changes: Any) -> Any:
        settings = {"instances": addresses[:3], "secret": CLUSTER_SECRET} | changes
        directory = tmp_path / str(number)
        return embed.join(address=addresses[number], data_dir=directory, wait=False, **settings)

    with join(0) as first, ExitStack() as stack:
        wait_for_reason(first, f"{addresses[1]} is not responding")
        with pytest.raises(Unavailable, match="has not joined the cluster yet: a new cluster"):
            first.with_options(timeout=0.2).get("key")
        # This instance has skipped the first step of a change of the secret.
        with join(1, secret=OTHER_SECRET, fallback_secrets=[CLUSTER_SECRET]) as second:
            wait_for_reason(first, f"{addresses[1]} has a different secret")
            wait_for_reason(second, f"{addresses[0]} has a different secret")
        with join(1, instances=addresses):
            wait_for_reason(first, "Give all instances the same list")
            wait_for_advice(MemberDir(f"{tmp_path}/0"), "Give all instances the same list")
        others = [stack.enter_context(join(number)) for number in (1, 2)]
        wait_for(lambda: all(db.ready for db in (first, *others)), "all", timeout=TIMEOUT_SECONDS)
        assert [member.name.rpartition("-")[0] for member in first.cluster.members()].count(
            addresses[0]
        ) == 1
        stack.close()
        wait_for_reason(first, f"{addresses[1]} and {addresses[2]} are not responding")
        assert not first.ready


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("os._exit(3)", "exited with code 3"),
        ("os.kill(os.getpid(), 9)", "was ended by signal 9"),
        ("hang()", "has not responded yet"),
        ("socket.getaddrinfo = hang", "waiting for the DNS lookup of localhost"),
        ("fcntl.flock = hang", "this instance is opening"),
        ("fcntl.flock = None", "has failed: TypeError"),
    ],
)
def test_reason_says_why_the_process_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, reason: str
) -> None:
    prelude = "import fcntl, os, socket, time\nhang = lambda *_: time.sleep(600)\n"
    (tmp_path / "sitecustomize.py").write_text(prelude + fault)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    settings: dict[str, Any] = {"secret": CLUSTER_SECRET, "members": 1, "wait": False}
    with embed.join("localhost:1", data_dir=tmp_path / "data", **settings) as db:
        wait_for_reason(db, reason)
        db._supervisor.release_member()
        send_signal(filter(None, [db._supervisor._member_pid]), signal.SIGKILL)


def test_member_that_refuses_its_files_is_named(writer_factory: WriterFactory) -> None:
    addresses = allocate_addresses(3)
    writers = [writer_factory(instances=addresses, address=address) for address in addresses]
    start_all(writers)
    kill_all(writers)
    shutil.rmtree(f"{writers[1].member_dir.data_dir}/member/wal")
    for writer in writers[:2]:
        writer.start()
    writers[0].wait_for_text(f"{addresses[1]} has data, but cannot start its member")


def test_administrator_cannot_lock_application_out(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"secret": CLUSTER_SECRET, "data_dir": tmp_path, "members": 1}
    addresses, member_dir = allocate_addresses(1), MemberDir(str(tmp_path))
    with embed.join(addresses, **settings) as db:
        for is_enabled in (True, False):
            for attack in (
                lambda: db.auth.delete_user("kvorum"),
                lambda: db.auth.change_password("kvorum", "other"),
                lambda: db.auth.revoke_role("kvorum", "root"),
                lambda: db.auth.delete_role("root"),
            ):
                with pytest.raises(InvalidRequest, match="the application logs in as"):
                    attack()
            db.auth.change_password("root", "changed")
            run_ctl(member_dir, f"kvorumctl auth {'disable' if is_enabled else 'enable'}")
            db.put("key", "")
    with embed.join(addresses, timeout=TIMEOUT_SECONDS, **settings) as db:
        assert db.get("key")
