"""``kvorum up --instances`` forms a cluster without an application, for unmodified etcd clients."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import find_free_port_range, free_port
from harness.named_machines import Lan
from harness.polling import wait_for
from harness.simulated_hosts import SimulatedHost, SimulatedHostFactory
from kvorum import AccessDenied, Client
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS


def start(host: SimulatedHost, *flags: str, config: dict[str, Any]) -> None:
    path = Path(host.member_dir.path).with_name("config.json")
    path.write_text(json.dumps(config))
    host.env.setdefault("KVORUM_SECRET", CLUSTER_SECRET)
    host.spawn_kvorum("up", f"--data-dir={host.member_dir.path}", f"--config-file={path}", *flags)


def test_applications_have_their_own_listener(
    machines: SimulatedHostFactory, lan: Lan, tmp_path: Path, etcd37_binary: Path
) -> None:
    """web2 is a standby at first, and takes over when web1 stops."""
    ca, names = CertificateAuthority(tmp_path / "tls"), ["web1", "web2"]
    cert, key = map(str, ca.issue("server", names)[:2])
    config = {
        "listen-client-urls": "https://0.0.0.0:2379",
        "client-transport-security": {"cert-file": cert, "key-file": key},
    }
    flags = "--instances=web1:2479,web2:2479", "--members=1", "--listen-probes=0.0.0.0:8080"
    hosts, on = [machines(name) for name in names], [lan.add_machine(name) for name in names]

    def launch(number: int) -> None:
        hosts[number].env["KVORUM_ROOT_PASSWORD"] = "pw"
        on[number].call(start, hosts[number], *flags, config=config)

    def probe(path: str) -> str:
        with suppress(OSError):
            try:
                response = on[1].call(urlopen, f"http://{on[0].ip}:8080{path}")
            except HTTPError as error:
                response = error
            with response:
                return f"{response.status} {response.read().decode()}"
        return ""

    def etcdctl(*arguments: str) -> str:
        login = "--endpoints=https://web2:2379", f"--cacert={ca.ca_file}", "--user=root:pw"
        command = [
            f"{etcd37_binary}ctl",
            *login,
            "--dial-timeout=30s",
            "--command-timeout=30s",
            *arguments,
        ]
        return on[0].call(subprocess.check_output, command, text=True)

    launch(0)
    reason = "503 a new cluster requires all instances"
    wait_for(lambda: reason in probe("/readyz"), "the reason", timeout=TIMEOUT_SECONDS)
    assert probe("/livez") == "200 ok\n"
    launch(1)
    for host in hosts:
        host.wait_for_line("this instance is ready")
    assert probe("/readyz") == "200 ok\n"
    etcdctl("put", "key", "value")
    assert "https://web1:2379" in etcdctl("member", "list")
    assert "https://web1:2479" in on[1].call(hosts[1].run_ctl, "member", "list")
    hosts[0].stop()
    assert "value" in etcdctl("get", "key")
    assert "web1" not in etcdctl("member", "list")


def test_member_does_not_hand_over_to_unlisted_instance(machines: SimulatedHostFactory) -> None:
    """While a cluster shrinks, such an instance is about to be stopped permanently."""
    listed, spare = machines("listed"), machines("spare")
    addresses = {host: f"127.0.0.1:{find_free_port_range(3)}" for host in (listed, spare)}
    flags = f"--instances={addresses[listed]}", "--members=1"
    for host in (listed, spare, listed):
        if host.process:
            host.stop(signal.SIGTERM)
        start(host, *flags, f"--advertise={addresses[host]}", config={})
        host.wait_for_line("this instance is ready")
    spare.wait_for_line("so it is only a client")
    assert addresses[spare] not in listed.run_ctl("member", "list")


def test_choice_of_authentication_is_kept(
    machines: SimulatedHostFactory, archive_settings: dict[str, str]
) -> None:
    host, url = machines("a"), f"http://127.0.0.1:{free_port()}"
    flags = [f"--instances=127.0.0.1:{find_free_port_range(3)}", "--members=1"]
    flags += [f"--{name.replace('_', '-')}={value}" for name, value in archive_settings.items()]

    def restart(*extra: str, lose_disk: bool = False) -> None:
        if host.process:
            host.stop(signal.SIGTERM)
        if lose_disk:
            shutil.rmtree(host.member_dir.path)
        start(host, *flags, *extra, config={"listen-client-urls": url, "max-txn-ops": 200})
        host.wait_for_line("this instance is ready")

    with Client(url, timeout=TIMEOUT_SECONDS) as anonymous:
        restart("--no-auth")
        anonymous.put("key", "value")
        restart("--no-auth", lose_disk=True)
        assert anonymous.get("key")
        host.run_ctl("auth", "enable")
        restart("--no-auth")
        assert "authentication stays on" in host.output
        with pytest.raises(AccessDenied):
            anonymous.get("key")
    host.env["KVORUM_ROOT_PASSWORD"] = "pw"
    for lose_disk in (False, True):
        restart(lose_disk=lose_disk)
        assert ("set the password" in host.output) is not lose_disk
        with Client(url, user="root", password="pw", timeout=TIMEOUT_SECONDS) as root:
            assert root.get("key")


@pytest.mark.parametrize(
    ("flags", "config", "error"),
    [
        ([], {}, "--config-file cannot be used without --instances"),
        (["--instances=a", "--no-tls"], {}, "--no-tls cannot be used with --instances"),
        (["--instances=a", "--restore-from="], {}, "--restore-from must be a URL"),
        (["--instances=a"], {"listen-client-urls": "http://0.0.0.0:2379"}, "to other ports"),
        (
            ["--instances=a:2479", "--no-auth"],
            {
                "listen-client-urls": "https://0.0.0.0:2379",
                "client-transport-security": {"client-cert-auth": True},
            },
            "cannot be combined with client certificates",
        ),
        (
            ["--instances=a:2479"],
            {
                "listen-client-urls": "http://0.0.0.0:2379",
                "client-transport-security": {"cert-file": "tls.crt", "key-file": "tls.key"},
            },
            "would send their passwords unencrypted",
        ),
        (["--instances=a", "--encrypt-backups"], {}, "no effect without --backup-to"),
        (["--instances="], {}, "instances is empty"),
        (["--instances=a", "--secret-file=x"], {}, "in either KVORUM_SECRET or --secret-file"),
        (["--instances=a"], {"quota": 1}, "unknown setting quota"),
        (["--instances=a"], {"force-new-cluster": True}, "cannot be set together with"),
    ],
)
def test_unusable_arguments_are_refused(
    machines: SimulatedHostFactory, flags: list[str], config: dict[str, Any], error: str
) -> None:
    start(host := machines("a"), *flags, config=config)
    host.wait_for_line(error)


def test_setting_in_environment_is_not_ignored(machines: SimulatedHostFactory) -> None:
    host = machines("a")
    host.env |= {"ETCD_BACKUP_TO": "file:///backups", "ETCD_DATA_DIR": "/data/data"}
    start(host, f"--instances=127.0.0.1:{find_free_port_range(3)}", "--members=1", config={})
    host.wait_for_line("ETCD_BACKUP_TO has no effect on `kvorum up`. Unset it")
    assert host.process.wait(TIMEOUT_SECONDS) != 0


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("KVORUM_SECRET", f"# managed by a robot\n{CLUSTER_SECRET}", "its secret is public"),
        ("KVORUM_ROOT_PASSWORD", "password\n", "has a line break"),
    ],
)
def test_text_from_a_careless_file_is_refused(
    machines: SimulatedHostFactory, name: str, value: str, error: str
) -> None:
    host = machines("a")
    host.env[name] = value
    start(host, "--instances=a", config={})
    host.wait_for_line(error)
