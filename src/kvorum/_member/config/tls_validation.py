"""Checks the TLS settings. The files that they refer to are read later, when the member starts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from kvorum._member.config.errors import ConfigError
from kvorum._member.config.server_config import ServerConfig
from kvorum._member.config.tls_policies import has_tls_client_listener
from kvorum._wire.net.tls.config import TLS_VERSIONS, to_openssl_cipher_list

_CERT_RESTRICTIONS: Final = {
    "": ("client_crl_file", "client_cert_allowed_hostname", "client_cert_allowed_cn"),
    "peer_": ("peer_crl_file", "peer_cert_allowed_hostname", "peer_cert_allowed_cn"),
}
"""The settings that restrict which certificates are accepted, by the prefix of the settings: "" for
clients, "peer_" for members."""


def check_tls_settings(config: ServerConfig) -> None:
    """Check the TLS settings. Raises ValueError, with etcd's message if etcd has the same error."""
    _check_tls_versions(config)
    to_openssl_cipher_list(config.cipher_suites)
    # This pair is checked even if no listener uses TLS, because the member presents it when it
    # connects to others.
    _check_cert_key_pair(config, "peer_cert_file", "peer_key_file", "KeyFile and CertFile")
    for prefix, restrictions in _iter_active_cert_restrictions(config):
        _check_cert_key_pair(
            config, f"{prefix}cert_file", f"{prefix}key_file", "KeyFile and CertFile"
        )
        _check_cert_key_pair(
            config,
            f"{prefix}client_cert_file",
            f"{prefix}client_key_file",
            "ClientKeyFile and ClientCertFile",
        )
        _check_client_cert_auth(config, prefix, restrictions)
    _check_cert_key_pair(config, "discovery_cert", "discovery_key", "KeyFile and CertFile")
    _check_tls_urls_have_certs(config)


def _iter_active_cert_restrictions(config: ServerConfig) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Return the entries of `_CERT_RESTRICTIONS` that have a listener with TLS. As in etcd, a
    member also starts if the settings for the other side are wrong."""
    in_use = {
        "": has_tls_client_listener(config),
        "peer_": any(url.is_tls for url in config.listen_peer_urls),
    }
    return (
        (prefix, restrictions)
        for prefix, restrictions in _CERT_RESTRICTIONS.items()
        if in_use[prefix]
    )


def _check_tls_versions(config: ServerConfig) -> None:
    low, high = config.tls_min_version, config.tls_max_version
    for version in (low, high):
        if version not in TLS_VERSIONS:
            raise ConfigError(
                f'unexpected TLS version "{version}" (must be one of: TLS1.2, TLS1.3)'
            )
    if high and low > high:
        raise ConfigError(f"min version ({low}) is greater than max version ({high})")
    if low == "TLS1.3" and config.cipher_suites:
        raise ConfigError("cipher suites cannot be configured when only TLS1.3 is enabled")


def _check_cert_key_pair(config: ServerConfig, cert: str, key: str, names: str) -> None:
    if bool(getattr(config, cert)) != bool(getattr(config, key)):
        raise ConfigError(
            f"{names} must both be present[key: {getattr(config, key)}, "
            f"cert: {getattr(config, cert)}]: set both {_to_flag_name(cert)} and"
            f" {_to_flag_name(key)}"
        )


def _check_client_cert_auth(
    config: ServerConfig, prefix: str, restrictions: tuple[str, ...]
) -> None:
    """Raise ConfigError for mistakes that would cause the server to silently accept all clients.
    etcd starts despite these mistakes."""
    _, hosts, names = restrictions
    if getattr(config, hosts) and getattr(config, names):
        raise ConfigError(
            "AllowedCNs and AllowedHostnames are mutually exclusive "
            f"(cns={list(getattr(config, names))}, hostnames={list(getattr(config, hosts))})"
        )
    auth_flag = _find_first_set_flag(
        config, f"{prefix}client_cert_auth", f"{prefix}trusted_ca_file"
    )
    restriction_flag = _find_first_set_flag(config, *restrictions)
    if restriction_flag and not auth_flag:
        raise ConfigError(
            f"{restriction_flag} has no effect without"
            f" {_to_flag_name(f'{prefix}client_cert_auth')}, which makes clients present a"
            " certificate"
        )
    if (
        auth_flag
        and getattr(config, f"{prefix}auto_tls")
        and not getattr(config, f"{prefix}cert_file")
    ):
        raise ConfigError(
            f"{auth_flag} has no effect with {_to_flag_name(f'{prefix}auto_tls')}, which accepts"
            f" clients without a certificate; use {_to_flag_name(f'{prefix}cert_file')} and"
            f" {_to_flag_name(f'{prefix}key_file')} instead"
        )


def _find_first_set_flag(config: ServerConfig, *attributes: str) -> str:
    """Return the flag of the first of these settings that is set; empty if none is."""
    return next((_to_flag_name(name) for name in attributes if getattr(config, name)), "")


def _to_flag_name(attribute: str) -> str:
    return "--" + attribute.replace("_", "-")


def _check_tls_urls_have_certs(config: ServerConfig) -> None:
    if not (config.cert_file or config.auto_tls):
        for url in (*config.listen_client_urls, *config.listen_client_http_urls):
            if url.is_tls:
                raise ConfigError(
                    "TLS key/cert (--cert-file, --key-file) must be provided for client url "
                    f"{url} with HTTPS scheme"
                )
        if any(url.is_tls for url in config.listen_metrics_urls):
            raise ConfigError(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure "
                "url"
            )
    if not (config.peer_cert_file or config.peer_auto_tls):
        for url in config.listen_peer_urls:
            if url.is_tls:
                raise ConfigError(
                    f"cannot listen on TLS for {url.netloc}: KeyFile and CertFile are not "
                    "presented (--peer-cert-file, --peer-key-file)"
                )


def iter_tls_warnings(config: ServerConfig) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield warnings about TLS settings that are unsafe or have no effect, each with its fields."""
    in_use = {prefix for prefix, _ in _iter_active_cert_restrictions(config)}
    for prefix, restrictions in _CERT_RESTRICTIONS.items():
        if prefix not in in_use and (
            restriction_flag := _find_first_set_flag(config, *restrictions)
        ):
            yield f"{restriction_flag} has no effect because no URL uses https", {}
    client_urls = (*config.listen_client_urls, *config.listen_client_http_urls)
    for prefix, kind, scheme, urls in (
        ("peer_", "peer", "HTTP", config.listen_peer_urls),
        ("", "client", "http or unix", client_urls),
    ):
        has_certificate = getattr(config, f"{prefix}cert_file") or getattr(
            config, f"{prefix}key_file"
        )
        requires_cert = getattr(config, f"{prefix}client_cert_auth")
        if getattr(config, f"{prefix}auto_tls") and has_certificate:
            yield f"ignoring {kind} auto TLS since certs given", {}
        if requires_cert and not getattr(config, f"{prefix}trusted_ca_file"):
            text = "accepting any certificate that this system trusts, because no CA is set"
            yield text, {"missing": _to_flag_name(f"{prefix}trusted_ca_file")}
        for url in urls:
            if url.is_tls:
                continue
            fields = {f"{kind}_url": str(url)}
            if has_certificate:
                text = f"scheme is {scheme} while key and cert files are present"
                yield f"{text}; ignoring key and cert files", fields
            if requires_cert:
                text = (
                    f"scheme is {scheme} while {_to_flag_name(f'{prefix}client_cert_auth')} is"
                    " enabled"
                )
                yield f"{text}; ignoring client cert auth for this URL", fields
