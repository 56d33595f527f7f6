"""Completes the settings: fills in defaults that depend on other settings, raises values to their
minimum, and replaces the same values as etcd."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Unpack

from kvorum._member.config.absolute_paths import with_absolute_paths
from kvorum._member.config.errors import ConfigError
from kvorum._member.config.server_config import (
    LISTEN_TO_ADVERTISE,
    ServerConfig,
    all_settings,
    format_single_member_cluster,
)
from kvorum._member.config.validation import validate_config
from kvorum._wire.net.urls import NO_PEER_URL, URL

if TYPE_CHECKING:
    from kvorum._member.config.typed_kwargs import Settings

BCRYPT_COSTS: Final = range(4, 32)
MIN_PEER_TIMEOUT_SECONDS: Final = 5.0
MIN_PROGRESS_INTERVAL_SECONDS: Final = 0.1
"""Shorter watch progress intervals are raised to this value, as in etcd."""
_PEER_SETTINGS: Final = {"listen_peer_urls", "initial_advertise_peer_urls", "initial_cluster"}


class DeferredLogEntry(NamedTuple):
    """A log line to write later: the log can only be configured once the settings are known."""

    level: str
    msg: str
    fields: dict[str, Any]


class ResolvedConfig(NamedTuple):
    """Complete settings, and what to log about them."""

    config: ServerConfig
    notices: list[DeferredLogEntry]


def resolve_config(
    provided: Mapping[str, Any], explicit: frozenset[str] = frozenset()
) -> ResolvedConfig:
    """Complete and check the settings.

    ``provided`` maps attributes of `ServerConfig` to values; ``explicit`` contains the names of the
    flags or keys that the user has set. Raises ConfigError if a member cannot run with these
    settings.
    """
    values = {setting.attribute: setting.default for setting in all_settings()} | dict(provided)
    if _uses_discovery(provided) and "initial_cluster" not in provided:
        values["initial_cluster"] = ""  # the default would be a second list of members
    notices: list[DeferredLogEntry] = []
    for setting in all_settings():
        if setting.zero_is_default:
            values[setting.attribute] = values[setting.attribute] or setting.default
    values["v2_deprecation"] = "write-only"  # as in etcd, regardless of the user's value
    _fix_out_of_range_values(values, notices)
    _warn_deprecated(explicit, notices)
    # As in etcd, check the settings before filling in the defaults that depend on others.
    checked = ServerConfig(**values)
    notices += [DeferredLogEntry("warn", msg, fields) for msg, fields in validate_config(checked)]
    _fill_dependent_defaults(values, notices)
    config = ServerConfig(**values, explicit=explicit)
    assert config.data_dir, "all files would be written to the working directory"
    # A leader's heartbeats must reach a follower several times within an election timeout.
    assert config.election_ticks >= 5, (config.election_timeout, config.heartbeat_interval)
    return ResolvedConfig(config, notices)


def _uses_discovery(provided: Mapping[str, Any]) -> bool:
    return bool(provided.get("discovery_srv") or provided.get("discovery_endpoints"))


def make_config(**settings: Unpack[Settings]) -> ServerConfig:
    """Return a member's configuration. Settings that you do not pass have their defaults, which
    include etcd's port for clients. Applications call `kvorum.embed.config` instead.

    By default, the member advertises the addresses on which it listens, and forms its own cluster.
    Port 0 picks a free port. The member does not listen for other members, unless you pass a peer
    address or a cluster. Relative paths are resolved against the current working directory.

    Raises ConfigError for settings with which a member cannot run, and TypeError for unknown ones.
    """
    specs = {setting.attribute: setting for setting in all_settings()}
    unknown = settings.keys() - specs.keys()
    if unknown:
        raise TypeError(f"unknown settings: {', '.join(sorted(unknown))}")
    values = {}
    for name, value in settings.items():
        try:
            values[name] = specs[name].kind.from_python(value)
        except ValueError as error:
            raise ConfigError(f"{name}: {error}") from None
    if values.get("data_dir") == "":
        raise ConfigError("data_dir must not be empty")
    explicit = frozenset(name.replace("_", "-") for name in settings)
    is_standalone = not (values.keys() & _PEER_SETTINGS or _uses_discovery(values))
    if is_standalone:
        values["initial_advertise_peer_urls"] = (NO_PEER_URL,)
        # Ids are computed from the URL and the token. Backups need them to tell clusters apart.
        values.setdefault("initial_cluster_token", os.urandom(8).hex())
    _derive_advertise_urls(values)
    config = with_absolute_paths(resolve_config(values, explicit).config)
    if is_standalone:
        config = replace(config, listen_peer_urls=())
    if _uses_discovery(values) or "initial_cluster" in settings:
        return config
    # Do this last, because `resolve_config` may have replaced the advertised address.
    initial_cluster = format_single_member_cluster(config.name, config.initial_advertise_peer_urls)
    return replace(config, initial_cluster=initial_cluster)


def _derive_advertise_urls(values: dict[str, Any]) -> None:
    """Derive omitted advertise URLs from the listen URLs."""
    for listen, advertise in LISTEN_TO_ADVERTISE.items():
        # For 0.0.0.0, keep the default: `_advertise_default_host` replaces it with a real address.
        reachable = [url.local_url for url in values.get(listen, ()) if url.host != "0.0.0.0"]
        if reachable:
            values.setdefault(advertise, tuple(reachable))


def _fix_out_of_range_values(values: dict[str, Any], notices: list[DeferredLogEntry]) -> None:
    """Replace values that are out of range, if etcd replaces them instead of refusing them."""
    for attribute in ("raft_read_timeout", "raft_write_timeout"):
        if values[attribute] < MIN_PEER_TIMEOUT_SECONDS:
            values[attribute] = MIN_PEER_TIMEOUT_SECONDS
            name = attribute.replace("_", "-")
            notices.append(DeferredLogEntry("info", f"{name} increased to minimum value: 5s", {}))
    values["watch_progress_notify_interval"] = max(
        values["watch_progress_notify_interval"], MIN_PROGRESS_INTERVAL_SECONDS
    )
    cost = values["bcrypt_cost"]
    if cost not in BCRYPT_COSTS:
        values["bcrypt_cost"] = 10
        fields = {"min_cost": 4, "max_cost": 31, "default_cost": 10, "given_cost": cost}
        notices.append(
            DeferredLogEntry("warn", "use default bcrypt cost, the given one is invalid", fields)
        )


def _warn_deprecated(explicit: frozenset[str], notices: list[DeferredLogEntry]) -> None:
    for setting in all_settings():
        if setting.deprecated and setting.name in explicit:
            notices.append(DeferredLogEntry("warn", setting.deprecated, {}))


def _fill_dependent_defaults(values: dict[str, Any], notices: list[DeferredLogEntry]) -> None:
    """Fill in the defaults that depend on other settings, as etcd does."""
    _advertise_default_host(values, notices)
    if values["name"] != "default" and values["initial_cluster"] == ServerConfig.initial_cluster:
        values["initial_cluster"] = format_single_member_cluster(
            values["name"], values["initial_advertise_peer_urls"]
        )
    if not values["data_dir"]:
        values["data_dir"] = f"{values['name']}.etcd"
        fields = {"data_dir": values["data_dir"]}
        notices.append(DeferredLogEntry("warn", "'data-dir' was empty; using default", fields))


def _advertise_default_host(values: dict[str, Any], notices: list[DeferredLogEntry]) -> None:
    """If the member listens on 0.0.0.0, advertise the address of the default route instead of
    localhost, at which other machines could not reach it."""
    # As in etcd, only the first of several URLs matters.
    wildcard_pairs = [
        (listen, advertise)
        for listen, advertise in LISTEN_TO_ADVERTISE.items()
        if values[advertise] == getattr(ServerConfig, advertise)
        and values[listen][0].host == "0.0.0.0"
    ]
    if not wildcard_pairs:
        return
    host = detect_default_host()
    if not host:
        notices.append(DeferredLogEntry("info", "failed to detect default host", {}))
        return
    for listen, advertise in wildcard_pairs:
        values[advertise] = (URL("http", f"{host}:{values[listen][0].port}"),)
    notices.append(DeferredLogEntry("info", "detected default host for advertise", {"host": host}))


def detect_default_host() -> str:
    """Return the local address of the default route; empty if there is none. Nothing is sent:
    connecting a datagram socket only looks up the route (192.0.2.0/24 is reserved)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
            return str(probe.getsockname()[0])
        except OSError:
            return ""
