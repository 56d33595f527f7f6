"""Why TLS connections were rejected: the text that etcd logs, and a hint on how to fix the
problem."""

from __future__ import annotations

import ssl
from typing import Final, NamedTuple

from kvorum._common.log import get_logger
from kvorum._common.types import Certificate
from kvorum._wire.net.tls.san_verification import (
    PeerSanMismatchError,
    get_dns_names,
    get_ip_addresses,
)

MAX_LINES_PER_SECOND: Final = 10
"""Maximum number of rejections to log per second. Further ones are only counted, so that a flood
does not fill the disk."""

lg = get_logger()


class RejectionReason(NamedTuple):
    """Why a connection was rejected. In the hint, ``{peer}`` is replaced with ``peer-`` for peer
    listeners, so that it contains the correct flag."""

    error: str
    hint: str = ""


_VERIFY_ERROR_PREFIX: Final = "tls: failed to verify certificate: x509"
_NOT_TRUSTED: Final = RejectionReason(
    f"{_VERIFY_ERROR_PREFIX}: certificate signed by unknown authority",
    "the other side's certificate must be signed by a CA in --{peer}trusted-ca-file. A client"
    " with several certificates may have sent the wrong one, so give it only one. Otherwise, issue"
    " a new certificate, or add its CA to this file if you trust all that it signs",
)
_EXPIRED: Final = RejectionReason(
    f"{_VERIFY_ERROR_PREFIX}: certificate has expired or is not yet valid",
    "renew the other side's certificate, or correct the clocks",
)
_LOCAL_CERT_HINT: Final = (
    "the other side rejected this member's certificate. It must trust the CA that signed the"
    " certificate, which must be valid for this member's name or address"
)

_ADDRESS_MISMATCH_HINT: Final = (
    "the other side's certificate must be valid for the address that it connects from. To skip this"
    " check between members, use --peer-skip-client-san-verification"
)

NOT_TLS: Final = RejectionReason(
    "tls: first record does not look like a TLS handshake",
    "the other side does not use TLS: it must connect with https",
)
SHUTTING_DOWN: Final = RejectionReason("EOF")
"""Logged for connections that this member has closed because it is stopping."""
TOO_MANY_HANDSHAKES: Final = RejectionReason("tls: too many unfinished handshakes")
HANDSHAKE_TIMED_OUT: Final = RejectionReason(
    "i/o timeout", "the other side did not complete its handshake in time"
)

_CERTIFICATE_ERRORS: Final = {
    7: RejectionReason(
        _NOT_TRUSTED.error,
        "a CA in --{peer}trusted-ca-file has the same name as the CA that signed the other"
        " side's certificate, but a different key. To trust both, add key identifiers to their"
        " certificates",
    ),
    9: _EXPIRED,
    10: _EXPIRED,
    18: _NOT_TRUSTED,
    19: _NOT_TRUSTED,
    20: _NOT_TRUSTED,
    21: _NOT_TRUSTED,
    26: RejectionReason(
        f"{_VERIFY_ERROR_PREFIX}: certificate specifies an incompatible key usage",
        "the other side's certificate needs the extended key usage clientAuth, and the key usage"
        " digitalSignature",
    ),
    **dict.fromkeys(
        (24, 32, 79),
        RejectionReason(
            _NOT_TRUSTED.error,
            "the CA that signed the other side's certificate is not allowed to sign"
            " certificates: its own certificate needs CA:TRUE and the key usage keyCertSign",
        ),
    ),
    25: RejectionReason(
        f"{_VERIFY_ERROR_PREFIX}: too many intermediates for path length constraint"
    ),
}
"""Rejection reasons by OpenSSL's certificate error number (``X509_V_ERR_...``)."""

_OPENSSL_ERRORS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": RejectionReason(
        "tls: client didn't provide a certificate",
        "the other side must present a certificate (etcdctl: --cert and --key)",
    ),
    "UNSUPPORTED_PROTOCOL": RejectionReason(
        "tls: client offered only unsupported versions",
        "the other side must use a TLS version from --tls-min-version to --tls-max-version",
    ),
    "NO_SHARED_CIPHER": RejectionReason(
        "tls: no cipher suite supported by both client and server",
        "none of the other side's cipher suites is enabled by --cipher-suites and suitable for"
        " this member's key",
    ),
}
"""Rejection reasons by OpenSSL's error name."""

_ALERTS: Final = {
    "BAD_CERTIFICATE": ("bad certificate", _LOCAL_CERT_HINT),
    "UNSUPPORTED_CERTIFICATE": ("unsupported certificate", _LOCAL_CERT_HINT),
    "CERTIFICATE_REVOKED": ("revoked certificate", "get another certificate for this member"),
    "CERTIFICATE_EXPIRED": ("expired certificate", "renew this member's certificate"),
    "CERTIFICATE_UNKNOWN": ("unknown certificate", _LOCAL_CERT_HINT),
    "UNKNOWN_CA": ("unknown certificate authority", _LOCAL_CERT_HINT),
    "DECRYPT_ERROR": ("error decrypting message", _LOCAL_CERT_HINT),
    "DECODE_ERROR": ("error decoding message", ""),
    "PROTOCOL_VERSION": ("protocol version not supported", ""),
    "INSUFFICIENT_SECURITY": ("insufficient security level", ""),
    "USER_CANCELLED": ("user canceled", ""),
    "BAD_RECORD_MAC": ("bad record MAC", ""),
}
"""TLS alerts by OpenSSL's names, with Go's text and a hint. Alerts that are not listed have the
same name in Go."""


def explain_handshake_error(error: Exception | None) -> RejectionReason:
    """Explain the error of a failed handshake. None means that the other side has closed the
    connection without an error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        fallback = f"{_VERIFY_ERROR_PREFIX}: {error.verify_message}"
        return _CERTIFICATE_ERRORS.get(error.verify_code, RejectionReason(fallback))
    if isinstance(error, ssl.SSLError):
        reason = error.reason or str(error)
        _, is_alert, name = reason.partition("_ALERT_")
        if is_alert:
            text, hint = _ALERTS.get(name, (_humanize_error_name(name), ""))
            return RejectionReason(f"remote error: tls: {text}", hint)
        return _OPENSSL_ERRORS.get(reason, RejectionReason(f"tls: {_humanize_error_name(reason)}"))
    if isinstance(error, PeerSanMismatchError):
        return RejectionReason(str(error), _ADDRESS_MISMATCH_HINT)
    return RejectionReason(str(error or "") or "EOF")


def _humanize_error_name(name: str) -> str:
    return name.lower().replace("_", " ")


class RejectedConnectionLogger:
    """Logs each rejected connection, up to `MAX_LINES_PER_SECOND`."""

    def __init__(self, endpoint: str) -> None:
        """``endpoint`` is "client" or "peer": the kind of listener, as in etcd's log."""
        self._msg = f"rejected connection on {endpoint} endpoint"
        self._prefix = "peer-" if endpoint == "peer" else ""
        self._second = 0
        self._lines = 0
        self._suppressed = 0

    def log(
        self,
        now: float,
        rejection: RejectionReason,
        certificate: Certificate | None,
        **fields: object,
    ) -> None:
        if int(now) != self._second:
            self._second, self._lines = int(now), 0
        if self._lines == MAX_LINES_PER_SECOND:
            self._suppressed += 1
            return
        self._lines += 1
        if certificate:
            fields["ip_addresses"] = get_ip_addresses(certificate)
            fields["dns_names"] = get_dns_names(certificate)
        fields["error"] = rejection.error
        if rejection.hint:
            fields["hint"] = rejection.hint.format(peer=self._prefix)
        if self._suppressed:
            fields["refusals_not_logged"], self._suppressed = self._suppressed, 0
        # Port scans and health checks open a connection and close it without sending anything,
        # which is not worth a warning.
        write = lg.debug if rejection.error == "EOF" else lg.warn
        write(self._msg, **fields)
