"""The TLS settings for one kind of connection, and OpenSSL's names for their values."""

from __future__ import annotations

import ssl
from typing import Final, NamedTuple

DEFAULT_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20:ECDHE+AES:!SHA1:!AESCCM"
"""The cipher suites of TLS 1.2, unless the user chooses some. Python's own default depends on its
build: Debian's includes suites with SHA-1 and without forward secrecy."""


class BadCredentials(ValueError):
    """Raised when a certificate, key, revocation list or setting cannot be used. The message says
    which one, and why."""


class Rules(NamedTuple):
    """Which certificate one kind of connection presents, and what it requires of the other side's.
    This contains only the names of files; `Credentials` reads them."""

    cert_file: str = ""
    key_file: str = ""
    """This side's certificate and its key."""

    ca_file: str = ""
    """The CAs that must have signed the other side's certificate. By default, the system's CAs."""

    crl_file: str = ""
    """A certificate revocation list."""

    wants_certificate: bool = True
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
            f"client-cert-auth = {str(self.wants_certificate).lower()}, crl-file = {self.crl_file}"
        )

    @property
    def files(self) -> tuple[str, ...]:
        named = (self.cert_file, self.key_file, self.ca_file, self.crl_file)
        return tuple(filter(None, named))


VERSIONS: Final = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}

_OF_TLS_1_2: Final = {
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
_OF_TLS_1_3: Final = (
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
)
"""These can be specified, but not disabled, as in Go."""

_BROKEN: Final = (
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
)
"""Go still offers these on request. OpenSSL is built without them."""


def ciphers(names: tuple[str, ...]) -> str:
    """Return the TLS 1.2 cipher suites by OpenSSL's names, joined for ``set_ciphers``. TLS 1.3
    suites are left out, because they cannot be chosen.

    Raises BadCredentials for unknown and insecure suites.
    """
    known = []
    for name in names:
        if name in _OF_TLS_1_2:
            known.append(_OF_TLS_1_2[name])
        elif name in _BROKEN:
            raise BadCredentials(f'TLS cipher suite "{name}" is insecure and not supported')
        elif name not in _OF_TLS_1_3:
            raise BadCredentials(f'unexpected TLS cipher suite "{name}"')
    return ":".join(known)
