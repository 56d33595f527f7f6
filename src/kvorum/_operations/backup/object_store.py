"""Opens a bucket with the obstore library, and explains its errors.

The library supports S3 and compatible stores, Google Cloud Storage, Azure, and local directories.
It takes its settings from environment variables, and otherwise uses the machine's role.
"""

from __future__ import annotations

import os
import re
from datetime import timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from kvorum._operations.backup.compression_encryption import MISSING_LIBRARIES_MESSAGE
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.store_variables import CLIENT_OPTIONS, S3, find_providers

# Imported inside the functions, because the library is installed only where backups are used.
if TYPE_CHECKING:
    from obstore.store import ObjectStore

STALL_SECONDS: Final = 30.0
"""Seconds without any progress after which a request fails. Its total time has no limit."""
_RETRY_CONFIG: Final[Any] = {"max_retries": 2, "retry_timeout": timedelta(seconds=20)}
"""The library's own retries, per request. They are few, because callers retry anyway and should
learn of failures soon."""

_CREDENTIAL_ENV_PATTERN: Final = re.compile(r"(AWS|AZURE|GOOGLE)_\w*(KEY|KEY_ID|SECRET|TOKEN)")
_ENDPOINT_ENV_PATTERN: Final = re.compile(r"(AWS|AZURE(_STORAGE)?)_ENDPOINT(_URL(_S3|_STS)?)?")
_WORD_ENV_PATTERN: Final = re.compile(
    r"AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN)|AZURE_STORAGE_ACCOUNT_(KEY|NAME)"
)
_REGION_ENV_PATTERN: Final = re.compile(r"AWS_(DEFAULT_)?REGION")
_ENDPOINT_PATTERN: Final = re.compile(
    r"https?://([\w.-]+|\[[\da-f:.]+\])(:\d{1,5})?(/[\w./~%-]*)?", re.ASCII | re.IGNORECASE
)
_URL_PASSWORD_PATTERN: Final = re.compile(r"[^/]*://[^/@]*:.*@")
_MIN_CREDENTIAL_LENGTH: Final = 8
"""Shorter values could be ordinary words of a message."""

_XML_MESSAGE_PATTERN: Final = re.compile(r"<Message>([^<\n]+)")
_CAUSE_PATTERN: Final = re.compile(r'^ *(?!store:)(?:\w+: )?"(.+)",?$', re.MULTILINE)
_EXPLANATIONS: Final = {
    r"latest/(api/token|meta-data)": (
        "there are no credentials. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the"
        " machine a role. Profiles in ~/.aws are not read"
    ),
    r"UnknownIssuer": (
        "the store's certificate is from an unknown CA. Set AWS_CA_BUNDLE to the CA's file or, for"
        " stores other than S3, SSL_CERT_FILE"
    ),
    r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+?)(?:Context)?\b": (
        r"the store's certificate is not valid: \1. Check the endpoint's host name, and the clock"
    ),
    r"InvalidContentType": "the endpoint does not use TLS. Check its scheme and its port",
    r"BadScheme": "the endpoint uses plain HTTP. Use https://, or set AWS_ALLOW_HTTP=true",
    r"kind: Timeout|TimedOut": "the request timed out. Check the endpoint, and the network",
    r"redirect without LOCATION|PermanentRedirect": (
        "the bucket is in another region. Set AWS_REGION to that region"
    ),
    r"future panicked": "a setting is not valid. Check the bucket's name, and the endpoint",
    r"dns error": "the endpoint's host name cannot be resolved. Check the endpoint and the region",
}
"""What to say if the library's text has a pattern. It has no types for these causes."""


def open_store(
    url: str, directory: Path | None, *, for_uploads: bool = False, checksums: bool = False
) -> ObjectStore:
    """Open the bucket at ``url``, or ``directory`` if that is set. Raises BackupError.

    A store ``for_uploads`` has no timeout, because the library cannot tell a slow upload from one
    that hangs: see `upload.py`. With ``checksums``, each upload to S3 has a SHA-256.
    """
    try:
        import zstandard  # noqa: F401 - otherwise, the first backup would fail hours later
        from obstore.store import LocalStore, from_url
    except ImportError:
        raise BackupError(MISSING_LIBRARIES_MESSAGE) from None
    if directory is not None:
        return LocalStore(directory)
    if "://" not in url:
        raise BackupError(
            f'"{url}" is not a valid archive URL. For a directory, use file:///backups'
        )
    if _URL_PASSWORD_PATTERN.match(url):
        # The library would ignore the password, or repeat a part of it in an error.
        raise BackupError(
            f"{url}: an archive's URL must not contain credentials. Set them as environment"
            " variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    providers = find_providers(url)
    settings = _read_settings(tuple(provider.prefix for provider in providers))
    # The library no longer reads these from the environment once it is given any other option.
    client: Any = {name: settings[name] for name in CLIENT_OPTIONS if name in settings}
    client["timeout"] = timedelta(days=365)
    if not for_uploads:
        client["read_timeout"] = timedelta(seconds=STALL_SECONDS)
    if path := settings.get("ca_bundle"):
        client["root_certificate"] = _read_ca_bundle(path)
    config: dict[str, Any] = {}
    if S3 in providers:
        config["disable_bulk_delete"] = True  # some stores lack it, and it saves no request here
        if checksums:
            config["checksum_algorithm"] = "SHA256"
    try:
        return from_url(url, client_options=client, retry_config=_RETRY_CONFIG, **config)
    except Exception as error:
        raise BackupError(
            f'"{url}" is not a valid archive URL, or a setting is wrong: {describe_error(error)}'
        ) from None


def _read_settings(prefixes: tuple[str, ...]) -> dict[str, str]:
    """Return the environment's variables, in lowercase and without their prefix. Raises
    BackupError for values that would make the library panic."""
    settings = {}
    for name, value in os.environ.items():
        if not name.startswith(prefixes):
            continue
        if _ENDPOINT_ENV_PATTERN.fullmatch(name) and not _is_endpoint(value):
            raise BackupError(f"{name} must be a URL, such as https://store.example.com:9000")
        if _REGION_ENV_PATTERN.fullmatch(name) and not re.fullmatch(r"[\w.-]*", value, re.ASCII):
            raise BackupError(f"{name} must be a name, such as eu-west-1, and not {value!r}")
        if _WORD_ENV_PATTERN.fullmatch(name) and not re.fullmatch("[!-~]*", value):
            raise BackupError(
                f"{name} contains a line break, a space or another special character. Remove it"
            )
        settings[name.partition("_")[2].lower()] = value
    return settings


def _is_endpoint(url: str) -> bool:
    try:
        parts = urlsplit(url)
        if re.fullmatch(r"[\d.]+", parts.hostname or ""):
            IPv4Address(parts.hostname)
        return parts.port != 0 and bool(_ENDPOINT_PATTERN.fullmatch(url))
    except ValueError:
        return False


def _read_ca_bundle(path: str) -> bytes:
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise BackupError(f"AWS_CA_BUNDLE: cannot read {path}: {error.strerror}") from None
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise BackupError(f"AWS_CA_BUNDLE: {path} has no certificate in PEM format")
    return data


def describe_error(error: Exception) -> str:
    """Return the cause of an error, without the request, settings and source location that the
    library adds, and without credentials, which some stores repeat."""
    text = str(error)
    for name, value in os.environ.items():
        if _CREDENTIAL_ENV_PATTERN.fullmatch(name) and len(value) >= _MIN_CREDENTIAL_LENGTH:
            text = text.replace(value, "(hidden)")
    for pattern, explanation in _EXPLANATIONS.items():
        if match := re.search(pattern, text):
            return match.expand(explanation)
    if message := _XML_MESSAGE_PATTERN.search(text):
        return message[1]
    first_line, _, details = text.partition("\n")
    reason = first_line.rpartition(" - ")[2].removesuffix(": ")
    # Without a response from the store, the cause is the last quoted text.
    causes = _CAUSE_PATTERN.findall(details) if reason.startswith("HTTP error") else ()
    return causes[-1] if causes else reason
