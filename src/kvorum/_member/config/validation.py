"""Checks each setting, and whether the settings are consistent. If etcd has the same error, the
message is etcd's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from kvorum._common.gocompat import durations
from kvorum._common.log import validate_log_outputs
from kvorum._common.log_sinks import LogRotationConfig
from kvorum._member.config.errors import ConfigError
from kvorum._member.config.server_config import ServerConfig
from kvorum._member.config.tls_validation import check_tls_settings, iter_tls_warnings
from kvorum._wire.net import urls
from kvorum._wire.net.urls import URL

MAX_ELECTION_MS: Final = 50000
"""The longest election timeout in milliseconds, as in etcd."""
RECOMMENDED_MAX_REQUEST_BYTES: Final = 10 << 20
"""As in etcd, a request size limit above this value causes a warning."""

ConfigWarning = tuple[str, dict[str, Any]]
"""A warning for the log: its text and its fields."""


def validate_config(config: ServerConfig) -> list[ConfigWarning]:
    """Check all settings, and return warnings. Raises ConfigError if a member cannot run with
    them."""
    for check in _CHECKS:
        try:
            check(config)
        except ValueError as error:
            raise ConfigError(str(error)) from None
    return list(_iter_config_warnings(config))


def _check_logging(config: ServerConfig) -> None:
    if config.logger != "zap":
        raise ConfigError(f'unknown logger option "{config.logger}" (zap is the only one)')
    validate_log_outputs(list(config.log_outputs), rotated=config.enable_log_rotation)
    if config.enable_log_rotation:
        LogRotationConfig.parse(config.log_rotation_config_json)
    if config.log_format not in ("json", "console"):
        raise ConfigError(
            f"unknown log format: {config.log_format}, supported values json, console"
        )


def _check_listen_urls(config: ServerConfig) -> None:
    for listen_urls in (
        config.listen_peer_urls,
        config.listen_client_urls,
        config.listen_client_http_urls,
        config.listen_admin_urls,
        config.listen_metrics_urls,
    ):
        for url in listen_urls:
            if not url.is_unix and url.host != "localhost" and not urls.is_ip(url.host):
                raise ConfigError(f"expected IP in URL for binding ({url})")
    if not config.listen_client_urls or not config.listen_peer_urls:
        raise ConfigError("--listen-client-urls and --listen-peer-urls must not be empty")
    if any(url.scheme != "https" or not config.peer_cert_file for url in config.listen_admin_urls):
        raise ConfigError("--listen-admin-urls requires https and --peer-cert-file")
    shared = set(config.listen_client_urls) & set(config.listen_client_http_urls)
    if shared:
        raise ConfigError(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url "
            + str(shared.pop())
        )


def _check_advertised_urls(config: ServerConfig) -> None:
    hint = 'must be "host:port"'
    _require_url_hosts("initial-advertise-peer-urls", config.initial_advertise_peer_urls, hint)
    hint = 'must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket"'
    _require_url_hosts("advertise-client-urls", config.advertise_client_urls, hint)


def _require_url_hosts(name: str, advertised: tuple[URL, ...], hint: str) -> None:
    for url in advertised:
        if not url.is_unix and not url.host:
            raise ConfigError(
                f'--{name} "{urls.join_urls(advertised)}" {hint} (unexpected empty host ({url}))'
            )


def _check_bootstrap_flags(config: ServerConfig) -> None:
    methods = (config.initial_cluster, config.discovery_srv, config.discovery_endpoints)
    if sum(map(bool, methods)) > 1:
        raise ConfigError(
            "multiple discovery or bootstrap flags are set. "
            'Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"'
        )
    if bool(config.discovery_token) != bool(config.discovery_endpoints):
        raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
    if not all(endpoint.strip() for endpoint in config.discovery_endpoints):
        raise ConfigError("--discovery-endpoints must not contain empty endpoints")
    if config.discovery_fallback == "proxy":
        raise ConfigError(
            'v2 proxy is deprecated, and --discovery-fallback can\'t be configured as "proxy"'
        )


def _check_raft_timing(config: ServerConfig) -> None:
    tick, election = config.heartbeat_interval, config.election_timeout
    if tick == 0:
        raise ConfigError("--heartbeat-interval must be >0 (set to 0ms)")
    if election == 0:
        raise ConfigError("--election-timeout must be >0 (set to 0ms)")
    if 5 * tick > election:
        raise ConfigError(
            f"--election-timeout[{election}ms] should be at least as 5 times as "
            f"--heartbeat-interval[{tick}ms]"
        )
    if election > MAX_ELECTION_MS:
        raise ConfigError(
            f"--election-timeout[{election}ms] is too long, and should be set less than "
            f"{MAX_ELECTION_MS}ms"
        )


def _require_advertise_client_urls(config: ServerConfig) -> None:
    if not config.advertise_client_urls:
        raise ConfigError(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
        )


def _check_compaction(config: ServerConfig) -> None:
    mode = config.auto_compaction_mode
    if mode == "":
        raise ConfigError("undefined auto-compaction-mode")
    if mode not in ("periodic", "revision"):
        raise ConfigError(f'unknown auto-compaction-mode "{mode}"')
    parse_compaction_retention(config)
    if config.compact_hash_check_time <= 0:
        raise ConfigError("--compact-hash-check-time must be >0")


def parse_compaction_retention(config: ServerConfig) -> float:
    """Return how much history to keep: seconds in periodic mode, revisions in revision mode, or 0
    if automatic compaction is disabled.

    Raises ConfigError for an invalid value. In revision mode, etcd also accepts a duration, and
    uses its nanoseconds as the number of revisions. This is an error here.
    """
    text = config.auto_compaction_retention
    is_periodic = config.auto_compaction_mode == "periodic"
    if text.isascii() and text.isdecimal():
        return int(text) * 3600.0 if is_periodic else float(int(text))
    if not is_periodic:
        raise ConfigError(
            f'error parsing CompactionRetention: "{text}" is not a number of revisions'
        )
    try:
        seconds = durations.parse_duration(text) / durations.SECOND
    except ValueError as error:
        raise ConfigError(f"error parsing CompactionRetention: {error}") from None
    if seconds < 0:
        raise ConfigError(f"error parsing CompactionRetention: {text} is negative")
    return seconds


def _check_backup_settings(config: ServerConfig) -> None:
    # The member that takes the backups checks the rest, because this requires more libraries.
    if config.backup_full <= 0:
        raise ConfigError("--backup-full must be >0")
    names = ("backup_full", "backup_keep", "backup_recipient", "backup_signing_key")
    for name in () if config.backup_to else names:
        if getattr(config, name) != getattr(ServerConfig, name):
            flag = "--" + name.replace("_", "-")
            raise ConfigError(f"{flag} has no effect without --backup-to")


def _check_autopilot_settings(config: ServerConfig) -> None:
    # With less, a compaction could cancel even a watch that keeps up.
    if config.autopilot_min_history < 1:
        raise ConfigError("--autopilot-min-history must be at least 1s")
    if not config.autopilot and config.autopilot_min_history != ServerConfig.autopilot_min_history:
        raise ConfigError("--autopilot-min-history has no effect without --autopilot")


def check_largest_request_fits_budget(config: ServerConfig) -> None:
    """Raise ConfigError if the largest request does not fit into the budget."""
    if config.memory_budget < config.min_memory_budget:
        raise ConfigError(
            f"--memory-budget-bytes must be at least {config.min_memory_budget}, so that the"
            " largest request fits"
        )


def _check_tracing(config: ServerConfig) -> None:
    rate = config.distributed_tracing_sampling_rate
    if config.enable_distributed_tracing and not 0 <= rate <= 1_000_000:
        # "configurition" is etcd's spelling.
        raise ConfigError(
            "distributed tracing configurition is not valid: (tracing sampling rate must be "
            "between 0 and 1000000)"
        )


def _check_feature_gates(config: ServerConfig) -> None:
    gates = config.feature_gates
    if gates.is_enabled("LeaseCheckpointPersist") and not gates.is_enabled("LeaseCheckpoint"):
        raise ConfigError(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate "
            "LeaseCheckpoint"
        )


def _check_auth_token_type(config: ServerConfig) -> None:
    # An empty value is accepted, as in etcd, because some templates write the flag without a value.
    kind = config.auth_token.partition(",")[0]
    if config.auth_token and kind not in ("simple", "jwt"):
        raise ConfigError(f'unknown token type "{kind}" in --auth-token (expected simple or jwt)')


def _check_metrics_and_name(config: ServerConfig) -> None:
    if config.metrics not in ("basic", "extensive"):
        raise ConfigError(f'unknown --metrics "{config.metrics}" (expected basic or extensive)')
    # --initial-cluster has the form name=url,name=url, so these characters would be ambiguous.
    if not config.name or "=" in config.name or "," in config.name:
        raise ConfigError(f'--name "{config.name}" must not be empty or contain a comma or "="')
    try:
        config.name.encode()
    # etcd starts with such a name, but then never succeeds in publishing it to the other members.
    except UnicodeEncodeError:
        raise ConfigError(f'--name "{config.name}" must be UTF-8') from None


# Mostly in etcd's order, because only the first error is reported.
_CHECKS: Final[tuple[Callable[[ServerConfig], None], ...]] = (
    _check_logging,
    _check_listen_urls,
    _check_advertised_urls,
    _check_bootstrap_flags,
    _check_raft_timing,
    _require_advertise_client_urls,
    _check_compaction,
    _check_backup_settings,
    _check_autopilot_settings,
    check_largest_request_fits_budget,
    _check_tracing,
    _check_feature_gates,
    check_tls_settings,
    _check_auth_token_type,
    _check_metrics_and_name,
)


def _iter_config_warnings(config: ServerConfig) -> Iterator[ConfigWarning]:
    if not config.listen_client_http_urls:
        yield (
            "Running http and grpc server on single port. This is not recommended for production.",
            {},
        )
    gates = config.feature_gates
    if gates.is_enabled("LeaseCheckpoint") and not gates.is_enabled("LeaseCheckpointPersist"):
        yield (
            "Detected that checkpointing is enabled without persistence. "
            "Consider enabling feature gate LeaseCheckpointPersist",
            {},
        )
    if config.name == "default":
        yield (
            "it isn't recommended to use default name, please set a value for --name. Note that "
            "etcd might run into issue when multiple members have the same default name",
            {"name": config.name},
        )
    if config.max_request_bytes > RECOMMENDED_MAX_REQUEST_BYTES:
        yield (
            "exceeded recommended request limit",
            {
                "max_request_bytes": config.max_request_bytes,
                "recommended": RECOMMENDED_MAX_REQUEST_BYTES,
            },
        )
    if not config.auth_token:
        yield "--auth-token is empty; using simple tokens", {}
    yield from iter_tls_warnings(config)
