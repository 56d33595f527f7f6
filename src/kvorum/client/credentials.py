"""The client's certificates, which are read again when their files change."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.rules import BadCredentials

_REASONS: Final = {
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


class FreshCredentials(Credentials):
    """Credentials that use the newest valid files for each new connection."""

    @property
    def context(self) -> ssl.SSLContext:
        self.renew()
        # gunicorn's workers apply gevent's patches after the fork, which replace this class.
        if not isinstance(self._loaded.context, ssl.SSLContext):
            with suppress(BadCredentials):
                self._loaded = self._load()
        return super().context

    def renew(self) -> bool:
        """Load the files again if they have changed. Return whether they were loaded."""
        with suppress(BadCredentials):  # one of the files does not exist yet
            return self.look() or self.look()  # a change counts once it has been seen twice
        return False


def refused(credentials: Credentials | None, text: str) -> str:
    """Explain which side refused the connection, and why, based on OpenSSL's message. Return an
    empty text if the certificate files have changed, because another attempt may then succeed."""
    if isinstance(credentials, FreshCredentials) and credentials.renew():
        return ""
    reason = next((reason for sign, reason in _REASONS.items() if sign in text), "TLS failed")
    return f"{reason} ({text})"
