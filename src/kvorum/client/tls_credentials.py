"""The client's certificates, which are read again when their files change."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

from kvorum._wire.net.tls.config import TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials

_TLS_ERROR_HINTS: Final = {
    "CERTIFICATE_REQUIRED": "the server requires a client certificate: pass cert= and key=",
    "ALERT_UNKNOWN_CA": "the server does not trust the CA of this client's certificate",
    "ALERT_BAD_CERTIFICATE": "the server rejected this client's certificate, or received none",
    "ALERT_CERTIFICATE_EXPIRED": "this client's certificate has expired",
    # OpenSSL's messages for these two also contain CERTIFICATE_VERIFY_FAILED, so they come first.
    "mismatch": "the server's certificate is for a different name",
    "has expired": "the server's certificate has expired",
    "CERTIFICATE_VERIFY_FAILED": "this client does not trust the CA of the server's certificate:"
    " pass cacert=",
    "WRONG_VERSION_NUMBER": "the server does not use TLS: connect with http://",
}
"""Why a connection was refused, by a part of OpenSSL's message. The first match counts."""


class ReloadingTlsCredentials(TlsCredentials):
    """Credentials that use the newest valid files for each new connection."""

    @property
    def context(self) -> ssl.SSLContext:
        self.reload_files()
        return super().context

    def reload_files(self) -> bool:
        """Load the files again if they have changed. Return whether they were loaded."""
        with suppress(TlsConfigError):  # one of the files does not exist yet
            # A change counts once it has been seen twice.
            return self.reload_if_changed() or self.reload_if_changed()
        return False


def explain_tls_failure(credentials: TlsCredentials | None, message: str) -> str:
    """Explain which side refused the connection, and why, based on OpenSSL's message. Return an
    empty string if the certificate files have changed, because another attempt may then succeed."""
    if isinstance(credentials, ReloadingTlsCredentials) and credentials.reload_files():
        return ""
    reason = next(
        (reason for fragment, reason in _TLS_ERROR_HINTS.items() if fragment in message),
        "TLS failed",
    )
    return f"{reason} ({message})"
