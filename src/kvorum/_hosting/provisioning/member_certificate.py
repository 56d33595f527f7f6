"""This member's certificate, which is issued at each start and renewed long before it expires.

A running member renews it four months before it expires.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning.ca import (
    CertificateAuthority,
    get_renewal_time,
    issue_member_certificate,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config import ConfigError, ResolvedConfig, ServerConfig, load_config

_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""The hosts at which local clients can reach a member that listens on all addresses."""

lg = get_logger()


def load_member_config(path: str) -> ServerConfig:
    """Return the complete settings of a member with this configuration file. Raises SetupError."""
    try:
        loaded = load_config(["--config-file", path], {})
    except ConfigError as error:
        raise SetupError(f"Invalid settings in {path}: {error}") from None
    assert isinstance(loaded, ResolvedConfig), "the arguments ask for neither help nor the version"
    return loaded.config


def load_ca(member_dir: MemberDir) -> CertificateAuthority:
    """Return the cluster's CA; its fields are empty in a cluster without TLS."""
    return CertificateAuthority(
        read_text_or_empty(member_dir.ca_cert_file), read_text_or_empty(member_dir.ca_key_file)
    )


def write_member_certificate(member_dir: MemberDir, config: ServerConfig) -> bool:
    """Issue a certificate for all hosts in the settings. Return False, and do nothing, if the
    cluster does not use TLS."""
    ca = load_ca(member_dir)
    if not all(ca):
        return False
    urls = (
        *config.advertise_client_urls,
        *config.initial_advertise_peer_urls,
        *config.listen_client_urls,
        *config.listen_admin_urls,
    )
    hosts = {url.host for url in urls if url.host}
    write_private_file(
        member_dir.cert_file, issue_member_certificate(ca, config.name, {*hosts, *_LOOPBACK_HOSTS})
    )
    return True


def renew_certificate_if_due(member_dir: MemberDir, config: ServerConfig, now: datetime) -> None:
    """Issue a new certificate if the old one expires soon. The running member detects the new file.
    Raises SetupError."""
    certificate = read_text_or_empty(member_dir.cert_file)
    if not certificate or now < get_renewal_time(certificate):
        return
    if not write_member_certificate(member_dir, config):
        raise SetupError(
            f"{member_dir.ca_key_file} is missing. It is required to sign certificates"
        )
    lg.info("renewed the member's certificate", path=member_dir.cert_file)
