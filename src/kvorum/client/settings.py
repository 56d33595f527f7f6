"""Which servers a client connects to, and with what credentials. The settings come from arguments,
from etcdctl's environment variables, or from the member in ``KVORUM_DIR``."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from kvorum._common.member_env_file import (
    CLIENT_ENV_FILE,
    DIR_ENV_VAR,
    MEMBERS_VARIABLE,
    DirectoryMode,
    find_directory_mode,
    read_env_file_or_empty,
    read_member_client_env,
)
from kvorum._common.run_dir import RUN_DIR, check_run_dir
from kvorum._wire.net.urls import URL
from kvorum.client import validation
from kvorum.client.errors import InvalidRequest

if TYPE_CHECKING:
    from ssl import SSLContext

    from kvorum._wire.net.tls_credentials import TlsCredentials

StrPath: TypeAlias = str | os.PathLike[str]

DEFAULT_PORT: Final = 2379
DEFAULT_TIMEOUT_SECONDS: Final = 5.0
CONNECT_TIMEOUT_SECONDS: Final = 2.0
MAX_RESPONSE_BYTES: Final = 2**31 - 1
"""The same limit as in etcd's client."""
QUOTA_OPTION: Final = "quota-backend-bytes"
_DEFAULT_ENDPOINT: Final = f"127.0.0.1:{DEFAULT_PORT}"
_TLS_FILE_FIELDS: Final = {"cacert": "ca_file", "cert": "cert_file", "key": "key_file"}
"""The settings that name files, and the corresponding fields of `TlsConfig`."""
_TRUE_VALUES: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
_FALSE_VALUES: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
"""The values that etcdctl accepts for booleans in environment variables, as Go does."""
_IDENTITY_VARIABLES: Final = (
    "ETCDCTL_USER",
    "ETCDCTL_PASSWORD",
    "ETCDCTL_AUTH_JWT_TOKEN",
    "ETCDCTL_CERT",
)


class ClientSettings(NamedTuple):
    urls: tuple[URL, ...]
    user: str = ""
    password: str = ""
    credentials: TlsCredentials | None = None
    """For URLs with the schemes https and unixs."""
    timeout: float = DEFAULT_TIMEOUT_SECONDS
    """Seconds that a call may take, including all retries."""
    token: str = ""
    """A token that was issued elsewhere, such as a JWT. The client then does not log in."""
    connect_timeout: float = CONNECT_TIMEOUT_SECONDS
    """Seconds to wait for a connection to one address, if there are others to try."""
    keepalive: tuple[float, float] = (6.0, 3.0)
    """Seconds between two pings of a streaming call, and seconds to wait for the reply. etcd closes
    connections that ping more often than every 5 seconds."""
    discover_endpoints: bool = True
    """Whether to also try the addresses that the members advertise."""
    prefix: str = ""
    """The prefix of all keys."""
    max_response_bytes: int = MAX_RESPONSE_BYTES
    metadata: tuple[tuple[str, str], ...] = ()
    """Additional gRPC metadata for the calls of a client that has logged in."""
    quota: int = 0
    """The servers' quota in bytes, for servers that do not report it. 0 if it was not given."""
    run_dir: str = ""
    """If the server is a store of ``embed.local``: the directory of its socket."""

    def __repr__(self) -> str:
        """Describe the settings without the password."""
        return f"<Settings for {', '.join(map(str, self.urls))}>"


class _ParsedConnectionString(NamedTuple):
    """A parsed connection string: the servers, and possibly other settings."""

    endpoints: list[str]
    userinfo: str = ""
    prefix: str = ""
    options: Mapping[str, str] = {}


def resolve_settings(
    endpoints: tuple[str | Iterable[str], ...],
    login: tuple[str | None, str | None],
    paths: tuple[StrPath | None, ...],
    *,
    tls: SSLContext | None,
    timeout: float,
) -> ClientSettings:
    """Return the settings. ``login`` is the user and the password, and ``paths`` are the files of
    `_TLS_FILE_FIELDS`. Raises ValueError for invalid ones, and InvalidRequest for files that cannot
    be used. With endpoints, the environment is ignored, so that a password from the shell is never
    sent to an address in the code."""
    environ: Mapping[str, str] = (
        {} if endpoints else _read_environment(has_user=login[0] is not None)
    )
    texts = (
        _flatten_endpoints(endpoints)
        if endpoints
        else [environ.get("ETCDCTL_ENDPOINTS", _DEFAULT_ENDPOINT)]
    )
    specs = list(map(_parse_connection_string, texts))
    options = {
        name: _get_unique_value(name, (spec.options.get(name, "") for spec in specs))
        for name in {name for spec in specs for name in spec.options}
    }
    # An argument that equals the default cannot be distinguished from one that was not passed.
    if timeout == DEFAULT_TIMEOUT_SECONDS and "timeout" in options:
        timeout = _parse_timeout(options["timeout"])
    validation.check_seconds("timeout", timeout, positive=True)
    user, password = login
    for name, value in ("user", user), ("password", password):
        if value is not None:
            validation.check_str(name, value)
    userinfo = _get_unique_value("user", (spec.userinfo for spec in specs))
    if user is None and userinfo:
        # Split before decoding, because a name may contain a colon, written as %3A.
        user, _, inline_password = map(_percent_decode, userinfo.partition(":"))
        password = inline_password if password is None else password
    token = environ.get("ETCDCTL_AUTH_JWT_TOKEN", "") if user is None else ""
    if user is None:
        password = environ.get("ETCDCTL_PASSWORD", "") if password is None else password
        user, password = parse_login(environ.get("ETCDCTL_USER", ""), password)
    if password and not user and (login[1] or userinfo):
        raise ValueError("a password requires a user")
    files = {}
    for (name, field), path in zip(_TLS_FILE_FIELDS.items(), paths, strict=True):
        file = path or options.get(name, environ.get(f"ETCDCTL_{name.upper()}", ""))
        if not isinstance(file, str | os.PathLike):
            raise TypeError(f"{name} must be the path of a file, not {file!r}")
        files[field] = os.fspath(file)
    skip_verify = _parse_bool_variable(environ, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", default=False)
    insecure_transport = _parse_bool_variable(environ, "ETCDCTL_INSECURE_TRANSPORT", default=True)
    secure = tls is not None or skip_verify or not insecure_transport or any(files.values())
    addresses = (text for spec in specs for text in spec.endpoints)
    urls = tuple(dict.fromkeys(parse_endpoint(text, secure=secure) for text in addresses))
    credentials = None
    if any(url.is_tls for url in urls):
        credentials = _build_credentials(files, tls, verify=not skip_verify)
    elif tls is not None or any(paths):
        raise ValueError(
            f"{urls[0]} does not use TLS, so certificates have no effect: use https://"
        )
    prefix = _get_unique_value("prefix", (spec.prefix for spec in specs))
    quota = _parse_quota(options[QUOTA_OPTION]) if QUOTA_OPTION in options else 0
    settings = ClientSettings(
        urls, user, password or "", credentials, timeout, token, prefix=prefix, quota=quota
    )
    return _adapt_to_local_store(settings)


def _adapt_to_local_store(settings: ClientSettings) -> ClientSettings:
    """Raises InvalidRequest if the server is a store of ``embed.local``, but may be another
    user's."""
    url, *others = settings.urls
    if others or not url.is_unix:
        return settings
    run_dir = os.path.dirname(os.path.abspath(url.socket_path))
    directory, name = os.path.split(run_dir)
    if name != RUN_DIR or find_directory_mode(directory) is not DirectoryMode.LOCAL:
        return settings
    try:
        with suppress(FileNotFoundError):  # the next start creates it
            check_run_dir(run_dir)
    except OSError as error:
        raise InvalidRequest(f"cannot use {error.filename}: {error.strerror}") from None
    # The member advertises its socket at the path that it has in the member's container.
    return settings._replace(run_dir=run_dir, discover_endpoints=False)


def _read_environment(*, has_user: bool) -> Mapping[str, str]:
    """Return etcdctl's variables. Unless they name servers, the member in ``KVORUM_DIR`` provides
    the missing ones, as for ``kvorumctl``. Raises InvalidRequest and ValueError."""
    variables = {name: value for name, value in os.environ.items() if value}
    if "ETCDCTL_DISCOVERY_SRV" in variables:
        raise ValueError(
            "ETCDCTL_DISCOVERY_SRV is set, but the client cannot look up SRV records: list the"
            " servers in ETCDCTL_ENDPOINTS instead"
        )
    if DIR_ENV_VAR not in os.environ:
        return os.environ
    try:
        if "ETCDCTL_ENDPOINTS" in variables:
            check_same_cluster(variables["ETCDCTL_ENDPOINTS"], os.environ[DIR_ENV_VAR])
            return os.environ
        stored = read_member_client_env(os.environ[DIR_ENV_VAR])
    except ValueError as error:
        raise InvalidRequest(str(error)) from None
    if has_user or variables.keys() & _IDENTITY_VARIABLES:
        stored = {name: value for name, value in stored.items() if name not in _IDENTITY_VARIABLES}
    return stored | variables


def check_same_cluster(endpoints: str, directory: str) -> None:
    """Raise ValueError if the values of ``ETCDCTL_ENDPOINTS`` and ``KVORUM_DIR`` have no server in
    common. Either may be left over in a shell, so neither can win."""
    try:
        stored = read_member_client_env(directory)
    except ValueError:
        return  # it names no cluster: the container image sets it even if there is no member
    known = [stored["ETCDCTL_ENDPOINTS"], stored.get(MEMBERS_VARIABLE, "")]
    # For a local store, the file has the socket's path in the member's container.
    in_file = read_env_file_or_empty(os.path.join(directory, CLIENT_ENV_FILE))
    known.append(in_file.get("ETCDCTL_ENDPOINTS", ""))
    if _parse_addresses(endpoints).isdisjoint(_parse_addresses(",".join(filter(None, known)))):
        # The variable's value is not repeated, because it may contain a password.
        raise ValueError(
            f"ETCDCTL_ENDPOINTS and {DIR_ENV_VAR} may name different clusters, because the member"
            f" in {os.path.abspath(directory)} is at {known[0]}: unset one of the two variables"
        )


def _parse_addresses(text: str) -> set[str]:
    """Return the servers in a connection string, in a form that can be compared."""
    urls = (parse_endpoint(one, secure=False) for one in _parse_connection_string(text).endpoints)
    return {os.path.realpath(url.socket_path) if url.is_unix else url.netloc for url in urls}


def _parse_bool_variable(variables: Mapping[str, str], name: str, *, default: bool) -> bool:
    value = variables.get(name)
    if value and value not in _TRUE_VALUES | _FALSE_VALUES:
        raise ValueError(f"{name} must be true or false, not {value!r}")
    return value in _TRUE_VALUES if value else default


def _get_unique_value(name: str, values: Iterable[str]) -> str:
    """Return the value of a setting that any of the URLs may contain; empty if none does."""
    distinct = set(values) - {""}
    if len(distinct) > 1:
        raise ValueError(f"the endpoints must not differ in their {name}")
    return next(iter(distinct), "")


def parse_login(user: str, password: str) -> tuple[str, str | None]:
    """Return the user name and the password, or None if there is no password. As with etcdctl, the
    password may follow the name after a colon. If it is given separately, a colon is part of the
    name."""
    if password:
        return user, password
    name, colon, inline_password = user.partition(":")
    return name, inline_password if colon else None


def _flatten_endpoints(endpoints: tuple[str | Iterable[str], ...]) -> list[str]:
    """Return the endpoints as a flat list. Each argument is a string, or a list of strings."""
    texts: list[str] = []
    for endpoint in endpoints:
        texts += (
            [endpoint]
            if isinstance(endpoint, str) or not isinstance(endpoint, Iterable)
            else endpoint
        )
    for text in texts:
        if not isinstance(text, str):
            raise TypeError(
                f"an endpoint must be text, such as 'localhost:{DEFAULT_PORT}', not {text!r}"
            )
    if not texts:
        raise ValueError("the list of endpoints is empty")
    return texts


def _parse_connection_string(text: str) -> _ParsedConnectionString:
    """Parse ``a:1,b:1``, URLs separated by commas, or one URL with all settings, such as
    ``etcd://user:password@a:1,b:1/prefix/?timeout=2``. The scheme ``etcds`` uses TLS."""
    scheme, _, rest = text.strip().partition("://")
    if scheme not in ("etcd", "etcds"):
        userinfo = ""
        endpoints = []
        for endpoint in text.split(","):
            # The last @ ends the password, which may contain others.
            before, _, address = endpoint.rpartition("@")
            url_scheme, separator, url_userinfo = before.rpartition("://")
            userinfo = _get_unique_value("user", (userinfo, url_userinfo))
            endpoints.append(f"{url_scheme}{separator}{address}")
        return _ParsedConnectionString(endpoints, userinfo)
    rest, _, query = rest.partition("?")
    rest, _, prefix = rest.partition("/")
    userinfo, _, addresses = rest.rpartition("@")
    options = dict(pair.partition("=")[::2] for pair in query.split("&") if pair)
    if unknown := options.keys() - {"timeout", QUOTA_OPTION, *_TLS_FILE_FIELDS}:
        raise ValueError(f"unknown settings in the URL: {', '.join(sorted(unknown))}")
    tls = "https://" if scheme == "etcds" else ""
    return _ParsedConnectionString(
        [f"{tls}{address}" for address in addresses.split(",")],
        userinfo,
        _percent_decode(prefix),
        {name: _percent_decode(value) for name, value in options.items()},
    )


def _parse_timeout(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"timeout must be a number of seconds, not {text!r}") from None


def _parse_quota(text: str) -> int:
    if not text.isdecimal():
        raise ValueError(f"{QUOTA_OPTION} must be a number of bytes, as for etcd, not {text!r}")
    return int(text)


def _percent_decode(text: str) -> str:
    """Decode the percent escapes of a URL."""
    if "%" not in text:
        return text
    from urllib.parse import unquote

    return unquote(text, errors="surrogateescape")


def parse_endpoint(text: str, *, secure: bool) -> URL:
    """Parse ``host``, ``host:port`` or a URL. ``secure`` says whether to use TLS if the text does
    not specify it."""
    text = text.strip()
    scheme, separator, rest = text.partition("://")
    if not separator and text.startswith(("unix:", "unixs:")):
        scheme, _, rest = text.partition(":")
    elif not separator:
        scheme, rest = ("https" if secure else "http"), text
    if scheme in ("unix", "unixs"):
        return URL(scheme, "", _percent_decode(rest) if separator else rest)
    host, colon, port = rest.rstrip("/").rpartition(":")
    if not colon or port.endswith("]"):  # [::1] has colons, but no port
        host, port = f"{host}{colon}{port}", str(DEFAULT_PORT)
    if scheme not in ("http", "https") or not host or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"an endpoint must be host:port, or an http or https URL, not {text!r}")
    if host.count(":") > 1 and not host.startswith("["):
        raise ValueError(
            f"an IPv6 address must be in brackets, as in [::1]:{DEFAULT_PORT}, not {text!r}"
        )
    return URL(scheme, f"{host}:{port}")


def _build_credentials(
    files: dict[str, Any], tls: SSLContext | None, *, verify: bool
) -> TlsCredentials:
    # Imported only when needed: Python's ssl module alone takes more than 10 ms.
    from ssl import SSLContext

    from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
    from kvorum._wire.net.tls_credentials import SslContextCredentials
    from kvorum.client.tls_credentials import ReloadingTlsCredentials

    if tls is not None:
        if not isinstance(tls, SSLContext):
            raise TypeError(f"tls must be an ssl.SSLContext, not {tls!r}")
        if any(files.values()):
            raise ValueError(
                "pass either tls=, which has its own certificates, or cacert=, cert= and key="
            )
        return SslContextCredentials(tls)
    try:
        return ReloadingTlsCredentials(TlsConfig(**files, verify_peer=verify))
    except TlsConfigError as error:
        raise InvalidRequest(str(error)) from None
