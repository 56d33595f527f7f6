"""``kvorumctl config``, and ``history`` across restarts."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import time
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from harness.forkserver import get_fork_server, run_cli_tool
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.random_seeds import get_session_seed
from harness.simulated_hosts import BASE_ENV, SimulatedHostFactory
from kvorum import AccessDenied, Client, InvalidRequest, embed
from tests.e2e.up.bad_year import run_ctl, wait_for_advice
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

QUOTA = "quota-backend-bytes"


def fetch_quotas(db: Client) -> list[int]:
    return sorted(status.quota for status in db.cluster.status())


def test_settings_apply_without_restart_unless_member_has_flag(
    machines: SimulatedHostFactory,
) -> None:
    first, second = machines("n1"), machines("n2")
    second.up("--join", first.up())
    initial = json.loads(first.run_ctl("config", "get", "-w=json"))
    first.run_ctl("config", "set", QUOTA, "64MiB")
    first.run_ctl("config", "set", "auto-compaction-retention", "1s")
    first.run_ctl("config", "set", "log-level", "debug")
    with first.make_client() as db:
        wait_for(lambda: fetch_quotas(db) == [64 << 20] * 2, "the quota")
        revision = db.put("key", "")
        db.put("key", "")
        wait_for(
            lambda: (
                "compacted"
                in run_ctl(first.member_dir, f"kvorumctl get key --rev {revision}", code=None)
            ),
            "a compaction",
        )
        wait_for(lambda: '"debug"' in Path(second.member_dir.log_file).read_text(), "the level")
        assert "set log-level to debug" in first.run_ctl("events")
        assert [entry.key for entry in db.range(prefix="") if "join" not in entry.key] == ["key"]

        assert "at least 1MiB" in first.run_ctl("config", "set", QUOTA, "4", code=128)
        with pytest.raises(InvalidRequest, match="at least 1MiB"):
            db.auth.add_role(f"kvorum-config:{QUOTA}:9:4")
        db.auth.add_user("app", password="app")
        access = first.member_dir.load_access()
        assert access is not None
        with access._replace(user="app", password="app").create_client() as app:  # noqa: SIM117
            with pytest.raises(AccessDenied):
                app.auth.add_role(f"kvorum-config:{QUOTA}:9:1GiB")

        second.stop()
        with open(second.member_dir.config_file, "a") as file:
            file.write(f"{QUOTA}: {32 << 20}\n")
        second.spawn_kvorum_up()
        second.wait_for_line("is ready")
        assert "n2 keeps its own value" in first.run_ctl("config", "reset", QUOTA)
        assert fetch_quotas(db) == [32 << 20, int(initial[QUOTA])]
        for name in initial.keys() - {QUOTA}:
            first.run_ctl("config", "reset", name)
        assert json.loads(first.run_ctl("config", "get", "-w=json")) == initial
        wait_for_advice(first.member_dir, f"different quotas.*--{QUOTA} on n2")


def test_killed_change_leaves_old_or_new_value(machines: SimulatedHostFactory) -> None:
    machine, rng = machines("n1"), random.Random(get_session_seed())
    machine.up()
    env = BASE_ENV | {"KVORUM_DIR": machine.member_dir.path}
    started_at, current = time.monotonic(), 100 << 20
    machine.run_ctl("config", "set", QUOTA, str(current))
    duration = time.monotonic() - started_at
    with machine.make_client() as db, open("/dev/null", "wb") as null:
        for value in range(current + 1, current + 16):
            arguments = ["kvorumctl", "config", "set", QUOTA, str(value)]
            command = get_fork_server().spawn(arguments, env, null)
            time.sleep(rng.uniform(0, duration))
            command.kill()
            command.wait()
            db.put("barrier", "")
            assert current <= fetch_quotas(db)[0] <= value
        machine.run_ctl("config", "set", QUOTA, "1GiB")
        assert sum(QUOTA in role for role in db.auth.roles()) == 1
    machine.stop(signal.SIGKILL)
    machine.spawn_kvorum_up()
    machine.wait_for_line("is ready")
    with machine.make_client() as db:
        assert fetch_quotas(db) == [1 << 30]


def test_join_sets_only_initial_values(tmp_path: Path) -> None:
    addresses = allocate_addresses(1)
    settings: dict[str, Any] = {"secret": CLUSTER_SECRET, "data_dir": tmp_path, "members": 1}
    for quota in ("64MiB", "1GiB"):
        with embed.join(addresses, quota_backend_bytes=quota, **settings) as db:
            assert fetch_quotas(db) == [64 << 20]


@pytest.mark.parametrize("mode", ["local", "join"])
def test_reset_returns_to_values_of_new_store(tmp_path: Path, mode: str) -> None:
    def config(*args: str) -> str:
        result = run_cli_tool(
            ["kvorumctl", "config", *args], BASE_ENV | {"KVORUM_DIR": str(tmp_path)}
        )
        assert result.code == 0, result
        return result.stdout

    if mode == "local":
        client = embed.local(tmp_path)
    else:
        client = embed.join(
            allocate_addresses(1), secret=CLUSTER_SECRET, data_dir=tmp_path, members=1
        )
    with client as db:
        [quota] = fetch_quotas(db)
        initial = {QUOTA: str(quota), "auto-compaction-retention": "1h", "log-level": "info"}
        assert json.loads(config("get", "-w=json")) == initial
        for name, value in zip(initial, ("64MiB", "0", "warn"), strict=True):
            config("set", name, value)
            assert f"is now {initial[name]}, the default" in config("reset", name)
        assert json.loads(config("get", "-w=json")) == initial
        assert fetch_quotas(db) == [quota]


def test_quota_for_etcd_fits_uncompressed_values(members: MemberFactory, kvorum: Path) -> None:
    member = members(kvorum).start()
    config = ["kvorumctl", "--endpoints", member.endpoint, "config", "set", QUOTA, "16MiB"]
    assert run_cli_tool(config, BASE_ENV).code == 0
    with Client(member.endpoint) as db:
        for number in range(400):
            db.put(str(number), os.urandom(12_000) * 5)
    member.stop()
    migrate = ["kvorumutl", "migrate", "--to-etcd", "--data-dir", str(member.data_dir)]
    quota = int(run_cli_tool(migrate, BASE_ENV).stdout.rpartition(f"--{QUOTA}=")[2])
    assert quota > member.database_path().stat().st_size > 16 << 20


def test_setting_beside_etcd_and_after_moving_back(
    members: MemberFactory, kvorum: Path, etcd37_binary: Path
) -> None:
    def ctl(member: MemberProcess, *args: str) -> str:
        result = run_cli_tool(["kvorumctl", "--endpoints", member.endpoint, *args], BASE_ENV)
        return result.stdout + result.stderr

    first, _, third = cluster = [members(kvorum, name=name) for name in "abc"]
    for member in cluster:
        member.initial_cluster = ",".join(f"{other.name}={other.peer_url}" for other in cluster)
        member.spawn()
    first.wait_ready()
    third.wait_ready()
    assert "is now 64MiB" in ctl(first, "config", "set", QUOTA, "64MiB")
    with Client(third.endpoint) as db:
        wait_for(lambda: fetch_quotas(db) == [64 << 20] * 3, "the quota")
    third.stop()
    assert "c is not responding" in ctl(first, "config", "set", QUOTA, "32MiB")
    migrate = ["kvorumutl", "migrate", "--to-etcd", "--data-dir", str(third.data_dir)]
    assert f"--{QUOTA}={64 << 20}" in run_cli_tool(migrate, BASE_ENV).stdout
    third.binary = etcd37_binary
    third.start()
    for member in first, third:
        assert "etcd members ignore" in ctl(member, "config", "set", QUOTA, "1GiB")
    assert ctl(third, "config", "get", QUOTA) == "64MiB\n"
    assert "the default" in ctl(first, "config", "reset", QUOTA)
    with Client([member.endpoint for member in cluster]) as db:
        db.put("key", "")
        wait_for(lambda: fetch_quotas(db) == [2 << 30] * 3, "the default")


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_history_survives_restart(machines: SimulatedHostFactory, signum: int) -> None:
    machine = machines("n1")
    machine.up()
    for value in ("good", "bad", "worse"):
        machine.run_ctl("put", "flag", value)
        time.sleep(2.1)
    before = machine.run_ctl("history", "flag")
    times = re.findall(r"(?m)^(\S+ \S+) .* kvorum .*wrote flag", before)
    assert len(times) == 3
    machine.stop(signum)
    machine.spawn_kvorum_up()
    machine.wait_for_line("is ready")
    assert machine.run_ctl("history", "flag") == before
    moment = datetime.fromisoformat(times[1]) - timedelta(seconds=1)
    machine.run_ctl("undo", "flag", "--at", str(moment), "--yes")
    assert machine.run_ctl("get", "flag", "--print-value-only") == "good\n"
