"""The TLS settings for one kind of connection, and OpenSSL's names for their values."""

from __future__ import annotations

import ssl
from typing import Final, NamedTuple

DEFAULT_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20:ECDHE+AES:!SHA1:!AESCCM"
"""The cipher suites of TLS 1.2, unless the user chooses some. Python's own default depends on its
build: Debian's includes suites with SHA-1 and without forward secrecy."""


class TlsConfigError(ValueError):
    """Raised when a certificate, key, revocation list or setting cannot be used. The message says
    which one, and why."""


class TlsConfig(NamedTuple):
    """Which certificate one kind of connection presents, and what it requires of the other side's.
    This contains only the names of files; `TlsCredentials` reads them."""

    cert_file: str = ""
    key_file: str = ""
    """This side's certificate and its key."""

    ca_file: str = ""
    """The CAs that must have signed the other side's certificate. By default, the system's CAs."""

    crl_file: str = ""
    """A certificate revocation list."""

    verify_peer: bool = True
    """Whether the other side's certificate is required and verified."""

    allowed_names: tuple[str, ...] = ()
    """If not empty, the other side's certificate must have one of these common names."""

    allowed_hosts: tuple[str, ...] = ()
    """If not empty, the other side's certificate must be valid for one of these host names or
    addresses."""

    server_name: str = ""
    """The name that a server's certificate must be valid for. By default, the host of the URL."""

    cipher_suites: tuple[str, ...] = ()
    """Cipher suites by Go's names. By default, all secure ones. As in Go, they restrict only TLS
    1.2."""

    min_version: str = "TLS1.2"
    max_version: str = ""

    def __str__(self) -> str:
        """Return the settings in the form that etcd logs."""
        return (
            f"cert = {self.cert_file}, key = {self.key_file}, trusted-ca = {self.ca_file}, "
            f"client-cert-auth = {str(self.verify_peer).lower()}, crl-file = {self.crl_file}"
        )

    @property
    def files(self) -> tuple[str, ...]:
        paths = (self.cert_file, self.key_file, self.ca_file, self.crl_file)
        return tuple(filter(None, paths))


TLS_VERSIONS: Final = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}

_TLS_1_2_SUITES: Final = {
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    # The short names that etcd also accepts.
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305": "ECDHE-ECDSA-CHACHA20-POLY1305",
}
_TLS_1_3_SUITES: Final = (
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
)
"""These can be specified, but not disabled, as in Go."""

_INSECURE_SUITES: Final = (
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
)
"""Go still offers these on request. OpenSSL is built without them."""


def to_openssl_cipher_list(names: tuple[str, ...]) -> str:
    """Return the TLS 1.2 cipher suites by OpenSSL's names, joined for ``set_ciphers``. TLS 1.3
    suites are left out, because they cannot be chosen.

    Raises TlsConfigError for unknown and insecure suites.
    """
    openssl_names = []
    for name in names:
        if name in _TLS_1_2_SUITES:
            openssl_names.append(_TLS_1_2_SUITES[name])
        elif name in _INSECURE_SUITES:
            raise TlsConfigError(f'TLS cipher suite "{name}" is insecure and not supported')
        elif name not in _TLS_1_3_SUITES:
            raise TlsConfigError(f'unexpected TLS cipher suite "{name}"')
    return ":".join(openssl_names)
