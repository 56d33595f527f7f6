"""The environment variables that belong to a bucket, and which of them are worth saving.

The lists are fixed, because a shell also has the secrets of other services under the same
prefixes. A *login* is all variables that say who we are. It only works as a whole: a key from one
place is rejected with a session token from another.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

_MIN_LIFETIME: Final = timedelta(days=90)
"""A signature that expires sooner is meant for a task, and not for a server."""
_SIGNATURE_EXPIRY_PATTERN: Final = re.compile(r"(?:^|[?&])se=(\d{4}-\d\d-\d\d)")
CLIENT_OPTIONS: Final = (
    "allow_http",
    "allow_invalid_certificates",
    "connect_timeout",
    "proxy_ca_certificate",
    "proxy_excludes",
    "proxy_url",
)
"""The options of the library's HTTP client. Each is a variable with a provider's prefix."""
MACHINE_VARIABLES: Final = (
    *("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY"),
    *("https_proxy", "http_proxy", "all_proxy", "no_proxy"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "AWS_METADATA_ENDPOINT", "AWS_IMDSV1_FALLBACK"),
)
"""How one machine reaches a store. Its service needs them, but other machines do not."""
PATH_VARIABLES: Final = (
    *("AWS_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR", "GOOGLE_APPLICATION_CREDENTIALS"),
    *("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"),
)
"""The variables whose values are paths."""


class Provider(NamedTuple):
    """The variables of one kind of store."""

    prefix: str
    url_pattern: str
    keys: tuple[str, ...]
    """Logins that last."""
    temporary: tuple[str, ...]
    """Logins that expire, or that belong to one container or shell."""
    identity: tuple[str, ...]
    """The parts of a login that are not secret."""
    endpoint: tuple[str, ...]
    """Alternative ways to name the server."""
    session: tuple[str, ...] = ()
    """With one of these, the keys themselves expire within hours."""
    region: tuple[str, ...] = ()
    settings: tuple[str, ...] = ()

    @property
    def login(self) -> tuple[str, ...]:
        return self.keys + self.session + self.temporary + self.identity

    @property
    def options(self) -> tuple[str, ...]:
        """Everything except the login."""
        client = tuple(f"{self.prefix}{name.upper()}" for name in CLIENT_OPTIONS)
        return self.endpoint + self.region + self.settings + client


S3: Final = Provider(
    "AWS_",
    r"s3a?://|https://[^/]+\.(amazonaws|cloudflarestorage)\.com",
    keys=("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    session=("AWS_SESSION_TOKEN", "AWS_TOKEN"),
    temporary=(
        *("AWS_ROLE_ARN", "AWS_ROLE_SESSION_NAME", "AWS_WEB_IDENTITY_TOKEN_FILE"),
        *("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"),
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ),
    identity=("AWS_SKIP_SIGNATURE",),
    endpoint=("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    region=("AWS_REGION", "AWS_DEFAULT_REGION"),
    settings=(
        *("AWS_CA_BUNDLE", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "AWS_S3_EXPRESS"),
        *("AWS_REQUEST_PAYER", "AWS_UNSIGNED_PAYLOAD", "AWS_CHECKSUM_ALGORITHM"),
        *("AWS_SERVER_SIDE_ENCRYPTION", "AWS_SSE_KMS_KEY_ID", "AWS_SSE_BUCKET_KEY_ENABLED"),
        *("AWS_SSE_CUSTOMER_KEY_BASE64", "AWS_ENDPOINT_URL_STS"),
    ),
)
GOOGLE: Final = Provider(
    "GOOGLE_",
    r"gs://",
    keys=(
        *("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH", "GOOGLE_SERVICE_ACCOUNT_KEY"),
        "GOOGLE_APPLICATION_CREDENTIALS",
    ),
    temporary=("GOOGLE_BEARER_TOKEN",),
    identity=("GOOGLE_SKIP_SIGNATURE",),
    endpoint=("GOOGLE_BASE_URL",),
)
AZURE: Final = Provider(
    "AZURE_",
    r"(az|adl|azure|abfss?)://|https://[^/]+\.(windows\.net|microsoft\.com)",
    keys=(
        *("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY"),
        *("AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_SAS_TOKEN"),
        *("AZURE_CLIENT_SECRET", "AZURE_STORAGE_CLIENT_SECRET"),
    ),
    temporary=(
        *("AZURE_FEDERATED_TOKEN_FILE", "AZURE_MSI_ENDPOINT", "AZURE_IDENTITY_ENDPOINT"),
        *("AZURE_STORAGE_TOKEN", "AZURE_FABRIC_SESSION_TOKEN", "AZURE_USE_AZURE_CLI"),
    ),
    identity=(
        *("AZURE_CLIENT_ID", "AZURE_STORAGE_CLIENT_ID", "AZURE_OBJECT_ID", "AZURE_MSI_RESOURCE_ID"),
        *("AZURE_TENANT_ID", "AZURE_STORAGE_TENANT_ID"),
        *("AZURE_AUTHORITY_ID", "AZURE_STORAGE_AUTHORITY_ID"),
        *("AZURE_AUTHORITY_HOST", "AZURE_STORAGE_AUTHORITY_HOST"),
        *("AZURE_CREDENTIAL_TYPE", "AZURE_SKIP_SIGNATURE"),
    ),
    endpoint=("AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT", "AZURE_STORAGE_USE_EMULATOR"),
    settings=(
        *("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ENCRYPTION_KEY"),
        "AZURE_USE_FABRIC_ENDPOINT",
    ),
)
PROVIDERS: Final = (S3, GOOGLE, AZURE)


def find_providers(url: str) -> tuple[Provider, ...]:
    """Return the provider of an archive, or none for a directory. Without a URL, return all."""
    return tuple(one for one in PROVIDERS if not url or re.match(one.url_pattern, url))


def select_lasting(variables: Mapping[str, str], url: str = "") -> dict[str, str]:
    """Return the variables for an archive that will also work later, and on other machines."""
    names: list[str] = []
    for provider in find_providers(url):
        names += provider.options
        expiring = provider.session if _has_any(variables, provider.keys) else provider.temporary
        if not _has_any(variables, expiring):
            names += provider.keys + provider.identity
    return {name: variables[name] for name in sorted(names) if variables.get(name)}


def read_lasting_from_environment(url: str) -> dict[str, str]:
    """Like `select_lasting` for this process. Paths become absolute, and signatures that expire
    soon are left out. That is only checked here, so a saved one is used until its last day."""
    variables = select_lasting(os.environ, url)
    return make_paths_absolute(
        {name: value for name, value in variables.items() if not _expires_soon(name, value)}
    )


def list_temporary_in_environment(url: str) -> list[str]:
    """Return the names of the login in this process that `read_lasting_from_environment` omits."""
    lasting = read_lasting_from_environment(url)
    return [
        name
        for provider in find_providers(url)
        for name in provider.login
        if os.environ.get(name) and name not in lasting
    ]


def list_replaced_names(preferred: Mapping[str, str]) -> set[str]:
    """Return the names that must not be taken from another source together with ``preferred``."""
    names = set(preferred)
    for provider in PROVIDERS:
        for group in (provider.login, provider.endpoint, provider.region):
            if _has_any(preferred, group):
                names.update(group)
    return names


def make_paths_absolute(variables: Mapping[str, str]) -> dict[str, str]:
    return {
        name: os.path.abspath(value) if name in PATH_VARIABLES else value
        for name, value in variables.items()
    }


def _has_any(variables: Mapping[str, str], names: tuple[str, ...]) -> bool:
    return any(variables.get(name) for name in names)


def _expires_soon(name: str, value: str) -> bool:
    expiry = _SIGNATURE_EXPIRY_PATTERN.search(value) if "_SAS_" in name else None
    return expiry is not None and expiry[1] < f"{datetime.now(UTC) + _MIN_LIFETIME:%Y-%m-%d}"
