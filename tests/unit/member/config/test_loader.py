"""Test loading settings from flags, environment variables and files, including precedence, defaults
and validation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from kvorum._member import config
from kvorum._member.config import (
    ConfigError,
    FeatureGates,
    ResolvedConfig,
    ServerConfig,
    load_config,
    make_config,
)
from kvorum._member.config.resolve_defaults import detect_default_host
from kvorum._wire.net.urls import parse_url


def load_resolved(args: list[str], environment: dict[str, str] | None = None) -> ResolvedConfig:
    result = load_config(args, environment or {})
    assert isinstance(result, ResolvedConfig)
    return result


def load_settings(*args: str, **environment: str) -> ServerConfig:
    return load_resolved(list(args), environment).config


def list_notices(result: ResolvedConfig) -> list[str]:
    return [notice.msg for notice in result.notices]


def load_from_file(tmp_path: Path, text: str, *args: str) -> ResolvedConfig:
    path = tmp_path / "kvorum.yaml"
    path.write_text(text)
    return load_resolved([f"--config-file={path}", *args])


class TestEnvironment:
    def test_variable_applies_when_flag_is_absent(self) -> None:
        result = load_resolved(["--name=a"], {"ETCD_MAX_WALS": "9", "PATH": "/bin"})
        assert (result.config.name, result.config.max_wals) == ("a", 9)
        assert "recognized and used environment variable" in list_notices(result)

    def test_variable_conflicting_with_flag_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match=r"conflicting environment variable.*ETCD_NAME"):
            load_config(["--name=a"], {"ETCD_NAME": "a"})

    def test_empty_variable_is_ignored(self) -> None:
        assert load_settings(ETCD_NAME="").name == "default"

    @pytest.mark.parametrize("variable", ["ETCD_NOPE", "ETCD_UNSUPPORTED_ARCH"])
    def test_unknown_variable_only_warns(self, variable: str) -> None:
        result = load_resolved([], {variable: "x"})
        assert ("unrecognized environment variable", {"environment_variable": f"{variable}=x"}) in [
            (notice.msg, notice.fields) for notice in result.notices
        ]


class TestConfigFile:
    def test_flags_and_variables_are_ignored(self, tmp_path: Path) -> None:
        path = tmp_path / "c.yaml"
        path.write_text("name: of-the-file\n")
        result = load_resolved(
            ["--name=of-the-flag", f"--config-file={path}"], {"ETCD_MAX_WALS": "9"}
        )
        assert (result.config.name, result.config.max_wals) == ("of-the-file", 5)
        assert result.notices[0].msg.startswith("loaded server configuration")
        assert result.config.config_file == str(path)

    def test_log_level_is_case_insensitive(self, tmp_path: Path) -> None:
        assert load_from_file(tmp_path, "log-level: Error\n").config.log_level == "error"
        assert load_from_file(tmp_path, "log-level: ''\n").config.log_level == "info"

    def test_path_can_come_from_environment(self, tmp_path: Path) -> None:
        (tmp_path / "c.yaml").write_text("name: f\n")
        assert load_settings(ETCD_CONFIG_FILE=str(tmp_path / "c.yaml")).name == "f"

    def test_every_value_type_is_parsed(self, tmp_path: Path) -> None:
        text = """
            NAME: m1
            initial-cluster: m1=http://localhost:2380
            snapshot-count: 77
            pre-vote: false
            corrupt-check-time: 600000000000
            listen-client-urls: http://127.0.0.1:1,http://127.0.0.1:2
            log-outputs: [stdout, /tmp/x.log]
            cors: http://a.example:80
            host-whitelist: b.example,a.example
            feature-gates: AllAlpha=true
            auto-compaction-retention: 5
            socket-options: {reuse-port: true}
            client-transport-security:
              allowed-cn: [one, two]
              client-cert-auth: true
            discovery-config:
              client: {dial-timeout: 3000000000, auth: {username: u}}
            wal-dir: null
            unknown-key: 5
            client-transport-security-x: {a: 1}
        """
        result = load_from_file(tmp_path, text)
        settings = result.config
        assert (settings.name, settings.snapshot_count, settings.pre_vote) == ("m1", 77, False)
        assert settings.corrupt_check_time == 600.0
        assert [url.port for url in settings.listen_client_urls] == [1, 2]
        assert settings.log_outputs == ("/tmp/x.log", "stdout")
        assert settings.cors == ("http://a.example:80",)
        assert settings.host_whitelist == ("a.example", "b.example")
        assert settings.feature_gates.is_enabled("LeaseCheckpoint")
        assert settings.auto_compaction_retention == "5"
        assert settings.socket_reuse_port
        assert settings.client_cert_allowed_cn == ("one", "two")
        assert (settings.discovery_dial_timeout, settings.discovery_user) == (3.0, "u")
        assert settings.wal_dir == ""
        ignored = [n.fields["key"] for n in result.notices if n.msg.startswith("ignoring unknown")]
        assert ignored == ["unknown-key", "client-transport-security-x"]

    @pytest.mark.parametrize(
        ("text", "value"),
        [
            ("quota-backend-bytes: 8.589934592e+09", 8 << 30),
            ("snapshot-count: 1e+06", 1_000_000),
            ("snapshot-count: 0o17", 15),
            ("heartbeat-interval: 100.0", 100),
            ("corrupt-check-time: 6e11", 600.0),
            ("initial-cluster-token: 2024-01-01", "2024-01-01"),
            ("initial-cluster-token: 12:30", "12:30"),
            ("initial-cluster-token: 12e3456", "12e3456"),
            ("initial-cluster-token: =", "="),
            ("pre-vote: n", False),
            ("pre-vote: On", True),
        ],
    )
    def test_scalars_are_parsed_as_in_etcd(self, tmp_path: Path, text: str, value: object) -> None:
        name = text.partition(":")[0].replace("-", "_")
        assert getattr(load_from_file(tmp_path, text).config, name) == value

    @pytest.mark.parametrize(
        "text",
        [
            "name:\ta\nmax-wals:\t9\n",
            "name: a\t# mine\nmax-wals: 9\t\n",
            '{\n\t"name": "a",\n\t"max-wals": 9\n}',
            "---\nname: a\nmax-wals: 9\n---\n",
            "name: a\nmax-wals: 9\n---\nname: b\n",
            "name: a\nmax-wals: 9\n---\n[: not YAML",
            "name: a\nmax-wals: 9\n...\n",
            "%YAML 1.1\n---\nname: a\nmax-wals: 9\n",
            "name: !host a\nmax-wals: !!int '9'\nx: !custom {a: !b [1]}\ny: <<\n",
            "\ufeffname: a\r\nmax-wals: 9\r\n",
        ],
    )
    def test_yaml_syntax_variants_are_accepted(self, tmp_path: Path, text: str) -> None:
        if "\t" in text and not yaml.__with_libyaml__:  # pure-Python PyYAML rejects tabs
            with pytest.raises(ConfigError, match="found character"):
                load_from_file(tmp_path, text)
            return
        settings = load_from_file(tmp_path, text).config
        assert (settings.name, settings.max_wals) == ("a", 9)

    def test_advertised_url_keeps_its_default(self, tmp_path: Path) -> None:
        settings = load_from_file(tmp_path, "listen-client-urls: http://127.0.0.1:9\n").config
        assert str(settings.advertise_client_urls[0]) == "http://localhost:2379"

    @pytest.mark.parametrize(
        ("text", "error"),
        [
            (
                "corrupt-check-time: 10m",
                "corrupt-check-time: expected a duration as an integer",
            ),
            ("snapshot-count: '77'", "snapshot-count: expected a whole number"),
            ("snapshot-count: -1", "out of range"),
            ("pre-vote: 'yes'", "pre-vote: expected true or false, but got 'yes'"),
            ("pre-vote: 0123", "pre-vote: expected true or false, but got 0123"),
            ("snapshot-count: 1.5", "snapshot-count: expected a whole number"),
            ("snapshot-count: 1e+20", "out of range"),
            ("name: [a]", "name: expected a string"),
            ("log-outputs: stdout", "log-outputs: expected a list of strings"),
            ("listen-client-urls: localhost", "URL scheme must be"),
            ("initial-cluster-state: old", "initial-cluster-state: invalid value"),
            ("peer-transport-security: 5", "invalid peer-transport-security"),
            ("- a\n- b", "expected key-value pairs"),
            ("a: [", "error converting YAML"),
            ("heartbeat-interval: 0", "--heartbeat-interval must be >0"),
        ],
    )
    def test_invalid_file_is_rejected(self, tmp_path: Path, text: str, error: str) -> None:
        with pytest.raises(ConfigError, match=error):
            load_from_file(tmp_path, text)


class TestResolvedValues:
    @pytest.mark.parametrize(
        ("attribute", "value"),
        [
            ("data_dir", "default.etcd"),
            ("backend_batch_interval", 0.1),
            ("backend_batch_limit", 10000),
            ("backend_bbolt_freelist_type", "map"),
            ("quota_backend_bytes", 2 << 30),
            ("compaction_batch_limit", 1000),
            ("compaction_sleep_interval", 0.01),
            ("watch_progress_notify_interval", 600.0),
            ("v2_deprecation", "write-only"),
        ],
    )
    def test_placeholder_defaults_are_resolved(self, attribute: str, value: Any) -> None:
        assert getattr(load_settings(), attribute) == value

    @pytest.mark.parametrize(
        ("flag", "attribute", "value"),
        [
            ("--snapshot-count=0", "snapshot_count", 10000),
            ("--warning-unary-request-duration=0s", "warning_unary_request_duration", 0.3),
            ("--watch-progress-notify-interval=1ms", "watch_progress_notify_interval", 0.1),
            ("--raft-read-timeout=1s", "raft_read_timeout", 5.0),
            ("--quota-backend-bytes=-1", "quota_backend_bytes", -1),
            ("--bcrypt-cost=3", "bcrypt_cost", 10),
            ("--bcrypt-cost=31", "bcrypt_cost", 31),
            ("--v2-deprecation=gone,write-only", "v2_deprecation", "write-only"),
            ("--log-outputs=", "log_outputs", ("default",)),
            ("--log-level=WARN", "log_level", "warn"),
            ("--log-level=warning", "log_level", "warn"),
            ("--log-level=WaRning", "log_level", "warn"),
            ("--log-level=", "log_level", "info"),
            ("--log-level=dpanic", "log_level", "dpanic"),
        ],
    )
    def test_values_are_normalized(self, flag: str, attribute: str, value: Any) -> None:
        assert getattr(load_settings(flag), attribute) == value

    def test_initial_cluster_is_derived_from_name(self) -> None:
        settings = load_settings(
            "--name=m1", "--initial-advertise-peer-urls=http://10.0.0.1:1,http://b:2"
        )
        assert settings.initial_cluster == "m1=http://10.0.0.1:1,m1=http://b:2"
        assert settings.data_dir == "m1.etcd"
        assert settings.initial_members == {"m1": settings.initial_advertise_peer_urls}

    def test_explicit_initial_cluster_is_preserved(self) -> None:
        text = "m1=http://10.0.0.1:1,m2=http://10.0.0.2:1"
        assert load_settings("--name=m1", f"--initial-cluster={text}").initial_cluster == text

    def test_deprecated_flags_warn(self) -> None:
        result = load_resolved(["--max-snapshots=3"])
        assert any("--max-snapshots is deprecated" in msg for msg in list_notices(result))

    @pytest.mark.realtime
    def test_wildcard_listener_advertises_default_route_address(self) -> None:
        settings = load_settings(
            "--listen-peer-urls=http://0.0.0.0:7", "--name=m", "--listen-metrics-urls=http://[::]:8"
        )
        host = detect_default_host() or "localhost"
        port = 7 if detect_default_host() else 2380
        assert str(settings.initial_advertise_peer_urls[0]) == f"http://{host}:{port}"
        assert settings.initial_cluster == f"m=http://{host}:{port}"


CLIENT_HTTPS_FLAGS = (
    "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1"
)
PEER_HTTPS_FLAGS = "--listen-peer-urls=https://127.0.0.1:1"


@pytest.mark.parametrize(
    ("args", "error"),
    [
        ("--listen-peer-urls=http://a.example:1", r"expected IP in URL for binding \(http://a"),
        ("--listen-client-urls=http://a.example:1", "expected IP in URL for binding"),
        ("--listen-metrics-urls=http://a.example:1", "expected IP in URL for binding"),
        ("--listen-client-http-urls=http://:1", "expected IP in URL for binding"),
        ("--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls is required"),
        ("--listen-peer-urls=", "must not be empty"),
        ("--advertise-client-urls=http://:1", "unexpected empty host"),
        ("--initial-advertise-peer-urls=http://:1", '"http://:1" must be "host:port"'),
        ("--discovery-srv=x --initial-cluster=a=http://b:1", "multiple discovery or bootstrap"),
        ("--discovery-srv=x --discovery-endpoints=y --discovery-token=t", "multiple discovery"),
        ("--discovery-token=x", "both --discovery-token and --discovery-endpoints"),
        ("--discovery-endpoints=x", "both --discovery-token and --discovery-endpoints"),
        ("--discovery-token=x --discovery-endpoints=a,,b", "must not contain empty endpoints"),
        ("--discovery-fallback=proxy", "v2 proxy is deprecated"),
        ("--heartbeat-interval=0", r"--heartbeat-interval must be >0 \(set to 0ms\)"),
        ("--election-timeout=0", r"--election-timeout must be >0 \(set to 0ms\)"),
        ("--heartbeat-interval=500", "should be at least as 5 times as --heartbeat-interval"),
        ("--election-timeout=50001", "is too long, and should be set less than 50000ms"),
        ("--auto-compaction-mode=", "undefined auto-compaction-mode"),
        ("--auto-compaction-mode=x", 'unknown auto-compaction-mode "x"'),
        ("--auto-compaction-retention=x", "error parsing CompactionRetention"),
        ("--auto-compaction-retention=-1h", "error parsing CompactionRetention"),
        ("--auto-compaction-mode=revision --auto-compaction-retention=1h", "not a number of rev"),
        ("--compact-hash-check-time=0s", "--compact-hash-check-time must be >0"),
        ("--autopilot --autopilot-min-history=0s", "must be at least 1s"),
        ("--autopilot-min-history=1m", "has no effect without --autopilot"),
        ("--backup-full=0s", "--backup-full must be >0"),
        ("--backup-full=6h", "--backup-full has no effect without --backup-to"),
        ("--backup-recipient=age1x", "--backup-recipient has no effect without --backup-to"),
        ("--enable-distributed-tracing --distributed-tracing-sampling-rate=-1", "sampling rate"),
        ("--feature-gates=LeaseCheckpointPersist=true", "requires enabling feature gate LeaseC"),
        ("--tls-min-version=TLS1.1", 'unexpected TLS version "TLS1.1"'),
        ("--tls-max-version=x", 'unexpected TLS version "x"'),
        ("--tls-min-version=TLS1.3 --tls-max-version=TLS1.2", "is greater than max version"),
        ("--tls-min-version=TLS1.3 --cipher-suites=A", "cipher suites cannot be configured"),
        ("--cipher-suites=A", 'unexpected TLS cipher suite "A"'),
        ("--cipher-suites=TLS_RSA_WITH_RC4_128_SHA", "is insecure and not supported"),
        (
            f"--cert-file=a {CLIENT_HTTPS_FLAGS}",
            r"KeyFile and CertFile must both be present\[key: , cert: a\]",
        ),
        (f"--cert-file=a {CLIENT_HTTPS_FLAGS}", "set both --cert-file and --key-file"),
        ("--discovery-cert=a", "set both --discovery-cert and --discovery-key"),
        ("--peer-key-file=a", "set both --peer-cert-file and --peer-key-file"),
        (f"--client-key-file=a {CLIENT_HTTPS_FLAGS}", "--client-cert-file and --client-key-file"),
        (
            f"--peer-client-cert-file=a {PEER_HTTPS_FLAGS}",
            "--peer-client-cert-file and --peer-client-key-file",
        ),
        (
            "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://a:1",
            "must be provided for client url https",
        ),
        ("--listen-client-http-urls=https://127.0.0.1:1", "must be provided for client url https"),
        ("--listen-metrics-urls=https://127.0.0.1:1", "must be provided for metrics secure url"),
        ("--listen-peer-urls=https://127.0.0.1:1", "cannot listen on TLS for 127.0.0.1:1"),
        (
            f"--peer-cert-allowed-cn=a --peer-cert-allowed-hostname=b {PEER_HTTPS_FLAGS}",
            "AllowedCNs and AllowedHostnames are mutually exclusive",
        ),
        (
            f"--client-crl-file=a {CLIENT_HTTPS_FLAGS}",
            "--client-crl-file has no effect without --client-cert-auth",
        ),
        (
            f"--client-cert-allowed-hostname=a {CLIENT_HTTPS_FLAGS}",
            "no effect without --client-cert-auth",
        ),
        (
            f"--peer-cert-allowed-cn=a {PEER_HTTPS_FLAGS}",
            "no effect without --peer-client-cert-auth",
        ),
        (
            f"--auto-tls --client-cert-auth {CLIENT_HTTPS_FLAGS}",
            "--client-cert-auth has no effect with --auto-tls",
        ),
        (
            f"--peer-auto-tls --peer-trusted-ca-file=a {PEER_HTTPS_FLAGS}",
            "no effect with --peer-auto-tls",
        ),
        (
            "--listen-client-http-urls=http://localhost:2379",
            "cannot bind both --listen-client-urls and --listen-client-http-urls",
        ),
        ("--auth-token=x", 'unknown token type "x"'),
        ("--metrics=x", 'unknown --metrics "x"'),
        ("--name=", "must not be empty"),
        ("--name=a=b", "must not be empty or contain"),
        ("--name=a\udcff", "must be UTF-8"),
        ("--logger=capnslog", 'unknown logger option "capnslog"'),
        ("--log-format=xml", "unknown log format: xml"),
        ("--log-outputs=default,stderr", 'multi logoutput for "default"'),
        ("--log-outputs=systemd/journal,stderr", "systemd/journal cannot be combined"),
        ("--enable-log-rotation", "log rotation requires exactly one file"),
        ("--enable-log-rotation --log-outputs=/a,/b", "log rotation requires exactly one file"),
        (
            "--enable-log-rotation --log-outputs=/a --log-rotation-config-json={",
            "improperly formatted log rotation config",
        ),
        (
            '--enable-log-rotation --log-outputs=/a --log-rotation-config-json={"maxsize":"1"}',
            "invalid log rotation config: maxsize must be int",
        ),
    ],
)
def test_invalid_settings_are_rejected(args: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        load_config(args.split(), {})


@pytest.mark.parametrize(
    ("args", "warning"),
    [
        ("", "Running http and grpc server on single port"),
        ("", "it isn't recommended to use default name"),
        ("--feature-gates=LeaseCheckpoint=true", "checkpointing is enabled without persistence"),
        ("--max-request-bytes=10485761", "exceeded recommended request limit"),
        ("--bcrypt-cost=40", "use default bcrypt cost"),
        ("--cert-file=a --key-file=b", "scheme is http or unix while key and cert files are pres"),
        ("--peer-cert-file=a --peer-key-file=b", "scheme is HTTP while key and cert files are"),
        ("--client-cert-auth", "while --client-cert-auth is enabled; ignoring client cert auth"),
        ("--client-cert-auth", "accepting any certificate that this system trusts"),
        ("--auto-tls --cert-file=a --key-file=b", "ignoring client auto TLS since certs given"),
        ("--cert-file=a", "scheme is http or unix while key and cert files are present"),
        ("--client-crl-file=a", "--client-crl-file has no effect because no URL uses https"),
        ("--peer-cert-allowed-cn=a", "--peer-cert-allowed-cn has no effect"),
        ("--auth-token=", "--auth-token is empty"),
    ],
)
def test_questionable_settings_warn(args: str, warning: str) -> None:
    assert any(warning in msg for msg in list_notices(load_resolved(args.split())))


def test_recommended_configuration_has_no_warnings() -> None:
    args = "--name=a --data-dir=/d --listen-client-http-urls=http://127.0.0.1:2381"
    assert load_resolved(args.split()).notices == []


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        ("--auto-compaction-retention=2", 7200.0),
        ("--auto-compaction-retention=90s", 90.0),
        ("--auto-compaction-mode=revision --auto-compaction-retention=1000", 1000.0),
        ("", 0.0),
    ],
)
def test_compaction_retention_is_parsed_by_mode(args: str, expected: float) -> None:
    assert config.parse_compaction_retention(load_settings(*args.split())) == expected


class TestFeatureGates:
    @pytest.mark.parametrize("text", ["AllAlpha", "Nope=true", "AllAlpha=yes"])
    def test_invalid_gate_is_rejected(self, text: str) -> None:
        with pytest.raises(ValueError, match=r"gate|value"):
            config.parse_feature_gates(text)

    def test_unknown_gate_lookup_raises_key_error(self) -> None:
        with pytest.raises(KeyError):
            FeatureGates({}).is_enabled("Nope")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("127.0.0.1:1", "URL scheme must be http, https, unix, or unixs"),
        ("ftp://127.0.0.1:1", "URL scheme must be"),
        ("", "URL scheme must be"),
        ("http://127.0.0.1", 'does not have the form "host:port"'),
        ("http://::1:1", 'does not have the form "host:port"'),
        ("http://127.0.0.1:1/", "must not contain a path"),
        ("http://127.0.0.1:x", "port must be a number"),
        ("http://127.0.0.1:65536", "port must be a number"),
        ("http://u:p@127.0.0.1:1", "without user"),
        ("http://127.0.0.1:1?a", "without user, query"),
        ("http://a b:1", 'does not have the form "host:port"'),
        ("http://%31:1", 'does not have the form "host:port"'),
        ("http://[1.2.3.4]:1", 'does not have the form "host:port"'),
        ("http://[::1%lo]:1", 'does not have the form "host:port"'),
        ("unix://", "must contain the socket.s path"),
    ],
)
def test_invalid_urls_are_rejected(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse_url(text)


@pytest.mark.parametrize(
    ("advertised", "gate", "address"),
    [
        ("http://10.0.0.1:1", "", None),
        ("http://10.0.0.1:1", "SetMemberLocalAddr=true", "10.0.0.1"),
        ("http://127.0.0.1:1,http://[::]:1,http://a:1", "SetMemberLocalAddr=true", None),
        ("http://127.0.0.1:1,http://[fd00::1]:1", "SetMemberLocalAddr=true", "fd00::1"),
    ],
)
def test_peer_source_address_follows_advertised_url(
    advertised: str, gate: str, address: str | None
) -> None:
    settings = load_settings(
        f"--initial-advertise-peer-urls={advertised}", f"--feature-gates={gate}"
    )
    assert settings.local_address == address


def test_discovery_leaves_initial_cluster_empty() -> None:
    settings = make_config(discovery_srv="a.example")
    assert settings.initial_cluster == ""
    assert make_config(discovery_endpoints=("a:1",), discovery_token="t").initial_cluster == ""
    with pytest.raises(ConfigError, match="multiple discovery or bootstrap flags"):
        make_config(discovery_srv="a.example", initial_cluster="a=http://b:1")


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("http://a_b.example:1", "a_b.example"),
        ("http://ä.example:1", "ä.example"),
        ("HTTP://[::1]:1", "::1"),
        ("http://[fe80::1%25eth0]:1", "fe80::1%eth0"),
        (" unix://m:1 ", ""),
    ],
)
def test_url_host_is_parsed(text: str, host: str) -> None:
    assert parse_url(text).host == host
