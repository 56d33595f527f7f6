"""Errors of the HTTP client for peers, in addition to lost connections."""

from __future__ import annotations


class HttpClientError(OSError):
    """Raised when the response is not valid HTTP, or when no connection to the URL is possible."""


class ResponseTooLargeError(HttpClientError):
    """Raised when the body of the response exceeds the caller's limit."""
