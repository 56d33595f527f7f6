"""Settings as a program gives them, and what follows from those that it leaves out."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.config import ConfigError, ServerConfig, make_config, parse_gates, parse_urls
from kvorum.common.config.ports import with_ports
from kvorum.common.config.server import all_settings
from tests.harness.project import ROOT

GIVEN = ROOT / "src" / "kvorum" / "common" / "config" / "given.py"


def test_type_checkers_know_every_setting() -> None:
    tool = ROOT / "tools" / "settings.py"
    assert runpy.run_path(str(tool))["stub"]() == GIVEN.read_text(), "make settings"


def test_every_default_may_be_given() -> None:
    """Each in the setting's own type, and taken as it is."""
    for setting in all_settings():
        if setting.default != "":  # which may stand for a word that is not among the choices
            assert setting.kind.take(setting.default) == setting.default, setting.name


@pytest.mark.parametrize(
    ("name", "given", "taken"),
    [
        ("data_dir", Path("/a/b"), "/a/b"),
        ("advertise_client_urls", "http://b:1,http://a:1", parse_urls("http://a:1,http://b:1")),
        (
            "advertise_client_urls",
            ["http://b:1", "http://a:1"],
            parse_urls("http://a:1,http://b:1"),
        ),
        ("advertise_client_urls", parse_urls("http://a:1")[0], parse_urls("http://a:1")),
        ("cors", ["http://b:1", "http://a:1"], ("http://a:1", "http://b:1")),
        ("log_outputs", "stderr,/a.log", ("/a.log", "stderr")),
        ("cors", "http://b:1,http://a:1", ("http://a:1", "http://b:1")),
        ("feature_gates", "PriorityRequest=true", parse_gates("PriorityRequest=true")),
        ("watch_progress_notify_interval", 60, 60.0),
        ("log_level", "Warning", "warn"),
    ],
)
def test_values(name: str, given: Any, taken: Any) -> None:
    assert getattr(make_config(**{name: given}), name) == taken


@pytest.mark.parametrize(
    ("name", "given", "why"),
    [
        ("quota_backend_bytes", "two", "expected a whole number, but got 'two'"),
        ("max_txn_ops", -1, "out of range"),
        ("pre_vote", "false", "expected true or false, but got 'false'"),
        ("raft_read_timeout", "5s", "expected a number of seconds, but got '5s'"),
        ("name", 7, "expected a string, but got 7"),
        ("cors", 7, "expected a string or a list of strings, but got 7"),
        ("listen_client_urls", "127.0.0.1:1", "URL scheme must be"),
        ("listen_client_urls", [b"http://a:1"], "URL scheme must be"),
        ("initial_cluster_state", "old", "invalid value"),
    ],
)
def test_mistakes_name_the_setting(name: str, given: Any, why: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*{why}"):
        make_config(**{name: given})


def addresses(config: ServerConfig) -> tuple[str, ...]:
    """What it listens at and advertises, for clients and for peers, and its cluster."""
    urls = (
        config.listen_client_urls,
        config.advertise_client_urls,
        config.listen_peer_urls,
        config.initial_advertise_peer_urls,
    )
    return (*(",".join(map(str, found)) for found in urls), config.initial_cluster)


def test_a_member_advertises_what_it_listens_at() -> None:
    made = make_config(listen_client_urls="http://10.0.0.1:1", listen_peer_urls="http://10.0.0.1:2")
    client, peer = "http://10.0.0.1:1", "http://10.0.0.1:2"
    assert addresses(made) == (client, client, peer, peer, f"default={peer}")
    assert addresses(make_config(listen_client_urls="http://[::]:1"))[1] == "http://[::1]:1"
    assert "0.0.0.0" not in addresses(make_config(listen_client_urls="http://0.0.0.0:1"))[1]


def test_only_a_member_with_known_peers_needs_a_peer_port() -> None:
    assert addresses(make_config())[2:4] == ("", "http://127.0.0.1:0")
    for known in (
        {"initial_cluster": "default=http://localhost:2380"},
        {"initial_advertise_peer_urls": "http://localhost:2380"},
        {"discovery_endpoints": "10.0.0.1:2379", "discovery_token": "t"},
        {"discovery_srv": "example.org"},
    ):
        assert addresses(make_config(**known))[2:4] == ("http://localhost:2380",) * 2


def test_relative_paths_are_resolved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    made = make_config(
        wal_dir="../wal",
        log_outputs="stderr,a.log",
        auth_token="jwt,priv-key=key,sign-method=RS256",
        listen_client_urls="unix://socket",
        trusted_ca_file="ca.pem",
    )
    assert (made.data_dir, made.wal_dir) == (f"{tmp_path}/default.etcd", f"{tmp_path}/../wal")
    assert made.log_outputs == (f"{tmp_path}/a.log", "stderr")
    assert made.auth_token == f"jwt,priv-key={tmp_path}/key,sign-method=RS256"
    assert addresses(made)[0] == f"unix://{tmp_path}/socket"
    assert (made.trusted_ca_file, made.cert_file) == (f"{tmp_path}/ca.pem", "")


def test_any_free_port() -> None:
    clients = "http://127.0.0.1:0,http://[::1]:0"
    made = make_config(listen_client_urls=clients, listen_peer_urls="http://127.0.0.1:0", name="a")
    assert addresses(made)[2] == "http://127.0.0.1:0"
    taken = {
        "listen_client_urls": parse_urls("http://127.0.0.1:11,http://[::1]:12"),
        "listen_peer_urls": parse_urls("http://127.0.0.1:13"),
    }
    clients, peer = "http://127.0.0.1:11,http://[::1]:12", "http://127.0.0.1:13"
    assert addresses(with_ports(made, taken)) == (clients, clients, peer, peer, f"a={peer}")


def test_a_port_that_others_know_stays() -> None:
    made = make_config(
        listen_client_urls="http://127.0.0.1:0",
        advertise_client_urls="http://example.org:80,http://example.org:0",
        initial_cluster="default=http://127.0.0.1:0,b=http://b:1",
    )
    taken = {
        "listen_client_urls": parse_urls("http://127.0.0.1:11"),
        "listen_peer_urls": parse_urls("http://127.0.0.1:13"),
    }
    found = with_ports(made, taken)
    assert addresses(found)[1] == "http://example.org:11,http://example.org:80"
    assert found.initial_cluster == made.initial_cluster
