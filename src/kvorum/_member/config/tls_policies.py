"""Derives the TLS policy for each type of connection from a member's settings."""

from __future__ import annotations

import os
from typing import Any

from kvorum._member.config.server_config import ServerConfig
from kvorum._wire.net.tls.config import TlsConfig


def get_auto_tls_paths(config: ServerConfig, kind: str) -> tuple[str, str]:
    """Return the paths of the certificate and the key that a member generates, as in etcd. ``kind``
    is "client" or "peer"."""
    directory = os.path.join(config.data_dir, "fixtures", kind)
    return os.path.join(directory, "cert.pem"), os.path.join(directory, "key.pem")


def has_tls_client_listener(config: ServerConfig) -> bool:
    """Whether any listener for clients uses TLS. If none does, the TLS settings may be left over in
    a unit file, so their files are not read."""
    urls = (*config.listen_client_urls, *config.listen_client_http_urls)
    return any(url.is_tls for url in (*urls, *config.listen_metrics_urls))


def build_client_tls_policy(config: ServerConfig) -> TlsConfig | None:
    """Return the policy for all client listeners; None if there is no certificate or if no listener
    uses TLS."""
    cert, key = config.cert_file, config.key_file
    if not has_tls_client_listener(config):
        return None
    if not cert:
        if not config.auto_tls:
            return None
        cert, key = get_auto_tls_paths(config, "client")
    return TlsConfig(
        cert_file=cert,
        key_file=key,
        ca_file=config.trusted_ca_file,
        crl_file=config.client_crl_file,
        # As in etcd, here and for members: if a CA is set, certificates are required.
        verify_peer=config.client_cert_auth or bool(config.trusted_ca_file),
        allowed_names=config.client_cert_allowed_cn,
        allowed_hosts=config.client_cert_allowed_hostname,
        **_get_version_and_cipher_options(config),
    )


def build_admin_tls_policy(config: ServerConfig) -> TlsConfig:
    """Return the policy for ``listen_admin_urls``, whose clients log in with passwords."""
    options = _get_version_and_cipher_options(config)
    return TlsConfig(config.peer_cert_file, config.peer_key_file, verify_peer=False, **options)


def build_peer_tls_policy(config: ServerConfig) -> TlsConfig | None:
    """Return the policy for peer listeners; None if there is no certificate."""
    cert, key = config.peer_cert_file, config.peer_key_file
    if not cert:
        if not config.peer_auto_tls:
            return None
        cert, key = get_auto_tls_paths(config, "peer")
    return TlsConfig(
        cert_file=cert,
        key_file=key,
        verify_peer=config.peer_client_cert_auth or bool(config.peer_trusted_ca_file),
        **_get_peer_tls_options(config),
    )


def build_peer_dial_tls_policy(config: ServerConfig) -> TlsConfig | None:
    """Return the policy for connections to other members; None if no setting enables TLS."""
    listener_policy = build_peer_tls_policy(config)
    if listener_policy is None and not config.peer_trusted_ca_file:
        return None
    cert = key = ""
    if listener_policy is not None:
        cert = config.peer_client_cert_file or listener_policy.cert_file
        key = config.peer_client_key_file or listener_policy.key_file
    return TlsConfig(
        cert_file=cert,
        key_file=key,
        # Certificates that members generate cannot be verified.
        verify_peer=not (config.peer_auto_tls and not config.peer_cert_file),
        # As in etcd: if no CA is set, a member's certificate must be for the domain whose DNS
        # records list the member, because DNS records prove nothing.
        server_name="" if config.peer_trusted_ca_file else config.discovery_srv,
        **_get_peer_tls_options(config),
    )


def build_discovery_tls_policy(config: ServerConfig) -> TlsConfig | None:
    """Return the policy for connections to the discovery service; None if the settings do not
    enable TLS. An endpoint with https always uses TLS."""
    policy = TlsConfig(
        cert_file=config.discovery_cert,
        key_file=config.discovery_key,
        ca_file=config.discovery_cacert,
        server_name=config.discovery_server_name,
        verify_peer=not config.discovery_insecure_skip_tls_verify,
    )
    return None if config.discovery_insecure_transport and policy == TlsConfig() else policy


def _get_peer_tls_options(config: ServerConfig) -> dict[str, Any]:
    return {
        "ca_file": config.peer_trusted_ca_file,
        "crl_file": config.peer_crl_file,
        "allowed_names": config.peer_cert_allowed_cn,
        "allowed_hosts": config.peer_cert_allowed_hostname,
        **_get_version_and_cipher_options(config),
    }


def _get_version_and_cipher_options(config: ServerConfig) -> dict[str, Any]:
    return {
        "cipher_suites": config.cipher_suites,
        "min_version": config.tls_min_version,
        "max_version": config.tls_max_version,
    }
