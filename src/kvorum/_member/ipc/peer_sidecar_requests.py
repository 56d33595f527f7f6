"""Requests to the sidecars of other members, which their servers forward."""

from __future__ import annotations

import ssl
from typing import Final

INSIGHT_PATH_PREFIX: Final = "/kvorum/insight/"
"""The path of these requests, which is followed by the name of the method."""
NO_RESPONSE_TEMPLATE: Final = "no response within {:g} s"


def classify_error(error: Exception) -> int:
    """Return the ``MemberReport.SilenceCause`` for a request that failed."""
    from kvorum._wire.pb import insightpb as pb  # not needed at startup

    if isinstance(error, ConnectionRefusedError):
        return pb.MemberReport.REFUSED
    return pb.MemberReport.TLS if isinstance(error, ssl.SSLError) else pb.MemberReport.OTHER


def describe_request_error(error: Exception, timeout: float) -> str:
    """Describe briefly why a request failed. ``timeout`` was its timeout in seconds."""
    if isinstance(error, TimeoutError):
        return NO_RESPONSE_TEMPLATE.format(timeout)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate was rejected: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
    text = getattr(error, "strerror", None) or str(error) or type(error).__name__
    return text[0].lower() + text[1:]
