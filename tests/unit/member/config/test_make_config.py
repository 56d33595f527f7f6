"""Test passing settings as keyword arguments, and check the defaults of the settings that are
omitted."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

from harness.user_project import ROOT
from kvorum._member.config import (
    ConfigError,
    ServerConfig,
    make_config,
    parse_feature_gates,
    parse_urls,
)
from kvorum._member.config.ephemeral_ports import with_bound_ports
from kvorum._member.config.server_config import all_settings

TYPED_KWARGS_PATH = ROOT / "src/kvorum/_member/config/typed_kwargs.py"


def test_generated_typed_kwargs_are_up_to_date() -> None:
    generator = ROOT / "scripts/gen_settings_types.py"
    assert (
        runpy.run_path(str(generator))["generate_settings_stub"]() == TYPED_KWARGS_PATH.read_text()
    ), "run make generate"


def test_every_default_is_a_valid_argument() -> None:
    """Every setting's default value has the correct type, and is accepted without conversion."""
    for setting in all_settings():
        if setting.default != "":  # an empty default is not always a valid choice
            assert setting.kind.from_python(setting.default) == setting.default, setting.name


@pytest.mark.parametrize(
    ("name", "value", "expected"),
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
        ("feature_gates", "PriorityRequest=true", parse_feature_gates("PriorityRequest=true")),
        ("watch_progress_notify_interval", 60, 60.0),
        ("log_level", "Warning", "warn"),
    ],
)
def test_values_are_normalized(name: str, value: Any, expected: Any) -> None:
    assert getattr(make_config(**{name: value}), name) == expected


@pytest.mark.parametrize(
    ("name", "value", "error"),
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
def test_errors_name_the_setting(name: str, value: Any, error: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*{error}"):
        make_config(**{name: value})


def format_addresses(config: ServerConfig) -> tuple[str, ...]:
    """Return the listen URLs, the advertised URLs and the initial cluster as strings."""
    urls = (
        config.listen_client_urls,
        config.advertise_client_urls,
        config.listen_peer_urls,
        config.initial_advertise_peer_urls,
    )
    return (*(",".join(map(str, url_list)) for url_list in urls), config.initial_cluster)


@pytest.mark.realtime
def test_advertised_urls_default_to_listen_urls() -> None:
    config = make_config(
        listen_client_urls="http://10.0.0.1:1", listen_peer_urls="http://10.0.0.1:2"
    )
    client, peer = "http://10.0.0.1:1", "http://10.0.0.1:2"
    assert format_addresses(config) == (client, client, peer, peer, f"default={peer}")
    assert format_addresses(make_config(listen_client_urls="http://[::]:1"))[1] == "http://[::1]:1"
    assert "0.0.0.0" not in format_addresses(make_config(listen_client_urls="http://0.0.0.0:1"))[1]


def test_peer_port_is_needed_only_if_peers_are_configured() -> None:
    assert format_addresses(make_config())[2:4] == ("", "http://127.0.0.1:0")
    for peer_settings in (
        {"initial_cluster": "default=http://localhost:2380"},
        {"initial_advertise_peer_urls": "http://localhost:2380"},
        {"discovery_endpoints": "10.0.0.1:2379", "discovery_token": "t"},
        {"discovery_srv": "example.org"},
    ):
        assert format_addresses(make_config(**peer_settings))[2:4] == ("http://localhost:2380",) * 2


def test_relative_paths_are_resolved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = make_config(
        wal_dir="../wal",
        log_outputs="stderr,a.log",
        auth_token="jwt,priv-key=key,sign-method=RS256",
        listen_client_urls="unix://socket",
        trusted_ca_file="ca.pem",
    )
    assert (config.data_dir, config.wal_dir) == (f"{tmp_path}/default.etcd", f"{tmp_path}/../wal")
    assert config.log_outputs == (f"{tmp_path}/a.log", "stderr")
    assert config.auth_token == f"jwt,priv-key={tmp_path}/key,sign-method=RS256"
    assert format_addresses(config)[0] == f"unix://{tmp_path}/socket"
    assert (config.trusted_ca_file, config.cert_file) == (f"{tmp_path}/ca.pem", "")


def test_port_zero_is_replaced_by_bound_port() -> None:
    clients = "http://127.0.0.1:0,http://[::1]:0"
    config = make_config(
        listen_client_urls=clients, listen_peer_urls="http://127.0.0.1:0", name="a"
    )
    assert format_addresses(config)[2] == "http://127.0.0.1:0"
    bound_urls = {
        "listen_client_urls": parse_urls("http://127.0.0.1:11,http://[::1]:12"),
        "listen_peer_urls": parse_urls("http://127.0.0.1:13"),
    }
    clients, peer = "http://127.0.0.1:11,http://[::1]:12", "http://127.0.0.1:13"
    assert format_addresses(with_bound_ports(config, bound_urls)) == (
        clients,
        clients,
        peer,
        peer,
        f"a={peer}",
    )


def test_explicit_ports_and_initial_cluster_are_preserved() -> None:
    config = make_config(
        listen_client_urls="http://127.0.0.1:0",
        advertise_client_urls="http://example.org:80,http://example.org:0",
        initial_cluster="default=http://127.0.0.1:0,b=http://b:1",
    )
    bound_urls = {
        "listen_client_urls": parse_urls("http://127.0.0.1:11"),
        "listen_peer_urls": parse_urls("http://127.0.0.1:13"),
    }
    resolved = with_bound_ports(config, bound_urls)
    assert format_addresses(resolved)[1] == "http://example.org:11,http://example.org:80"
    assert resolved.initial_cluster == config.initial_cluster
