"""Which servers a client connects to, and with what credentials. The settings come from arguments,
from etcdctl's environment variables, or from the member in ``KVORUM_DIR``."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from kvorum.client import arguments
from kvorum.client.errors import Refused
from kvorum.common.memberdir import DIR_VARIABLE, read_access
from kvorum.common.net.urls import URL

if TYPE_CHECKING:
    from ssl import SSLContext

    from kvorum.common.net.credentials import Credentials

Path: TypeAlias = str | os.PathLike[str]

PORT: Final = 2379
TIMEOUT: Final = 5.0
CONNECT_TIME: Final = 2.0
LARGEST_ANSWER: Final = 2**31 - 1
"""Bytes, as in etcd's client."""
_DEFAULT: Final = f"127.0.0.1:{PORT}"
_FILES: Final = {"cacert": "ca_file", "cert": "cert_file", "key": "key_file"}
"""The settings that name files, and the corresponding fields of `Rules`."""
_TRUE: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
"""The values that etcdctl accepts for booleans in environment variables, as Go does."""
_IDENTITY: Final = ("ETCDCTL_USER", "ETCDCTL_PASSWORD", "ETCDCTL_AUTH_JWT_TOKEN", "ETCDCTL_CERT")


class Settings(NamedTuple):
    urls: tuple[URL, ...]
    user: str = ""
    password: str = ""
    credentials: Credentials | None = None
    """For URLs with the schemes https and unixs."""
    timeout: float = TIMEOUT
    """Seconds that a call may take, including all retries."""
    token: str = ""
    """A token that was issued elsewhere, such as a JWT. The client then does not log in."""
    connect_time: float = CONNECT_TIME
    """Seconds to wait for a connection to one address, if there are others to try."""
    keepalive: tuple[float, float] = (6.0, 3.0)
    """Seconds between two pings of a streaming call, and seconds to wait for the reply. etcd closes
    connections that ping more often than every 5 seconds."""
    discovers: bool = True
    """Whether to also try the addresses that the members advertise."""
    prefix: str = ""
    """The prefix of all keys."""
    largest_answer: int = LARGEST_ANSWER

    def __repr__(self) -> str:
        """Describe the settings without the password."""
        return f"<Settings for {', '.join(map(str, self.urls))}>"


class _Told(NamedTuple):
    """What one text says about the servers, and possibly about other settings."""

    endpoints: list[str]
    who: str = ""
    prefix: str = ""
    options: Mapping[str, str] = {}


def read_settings(
    endpoints: tuple[str | Iterable[str], ...],
    login: tuple[str | None, str | None],
    paths: tuple[Path | None, ...],
    *,
    tls: SSLContext | None,
    timeout: float,
) -> Settings:
    """Return the settings. ``login`` is the user and the password, and ``paths`` are the files of
    `_FILES`. Raises ValueError for invalid ones, and Refused for files that cannot be used. With
    endpoints, the environment is ignored, so that a password from the shell is never sent to an
    address in the code."""
    given: Mapping[str, str] = {} if endpoints else _environment(has_user=login[0] is not None)
    texts = _texts(endpoints) if endpoints else [given.get("ETCDCTL_ENDPOINTS", _DEFAULT)]
    told = list(map(_read, texts))
    options = {
        name: _only(name, (one.options.get(name, "") for one in told))
        for name in {name for one in told for name in one.options}
    }
    # An argument that equals the default cannot be distinguished from one that was not passed.
    if timeout == TIMEOUT and "timeout" in options:
        timeout = _number(options["timeout"])
    arguments.seconds("timeout", timeout, some=True)
    user, password = login
    for name, value in ("user", user), ("password", password):
        if value is not None:
            arguments.text(name, value)
    who = _only("user", (one.who for one in told))
    if user is None and who:
        # Split before decoding, because a name may contain a colon, written as %3A.
        user, _, after = map(_plain, who.partition(":"))
        password = after if password is None else password
    token = given.get("ETCDCTL_AUTH_JWT_TOKEN", "") if user is None else ""
    if user is None:
        password = given.get("ETCDCTL_PASSWORD", "") if password is None else password
        user, password = parse_login(given.get("ETCDCTL_USER", ""), password)
    if password and not user and (login[1] or who):
        raise ValueError("a password requires a user")
    files = {}
    for (name, rule), path in zip(_FILES.items(), paths, strict=True):
        found = path or options.get(name, given.get(f"ETCDCTL_{name.upper()}", ""))
        if not isinstance(found, str | os.PathLike):
            raise TypeError(f"{name} must be the path of a file, not {found!r}")
        files[rule] = os.fspath(found)
    unchecked = _flag(given, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", default=False)
    plain = _flag(given, "ETCDCTL_INSECURE_TRANSPORT", default=True)
    secure = tls is not None or unchecked or not plain or any(files.values())
    places = (text for one in told for text in one.endpoints)
    urls = tuple(dict.fromkeys(parse_endpoint(text, secure=secure) for text in places))
    credentials = None
    if any(url.is_tls for url in urls):
        credentials = _credentials(files, tls, checked=not unchecked)
    elif tls is not None or any(paths):
        raise ValueError(
            f"{urls[0]} does not use TLS, so certificates have no effect: use https://"
        )
    prefix = _only("prefix", (one.prefix for one in told))
    return Settings(urls, user, password or "", credentials, timeout, token, prefix=prefix)


def _environment(*, has_user: bool) -> Mapping[str, str]:
    """Return etcdctl's variables. Unless they name servers, the member in ``KVORUM_DIR`` provides
    the missing ones, as for ``kvorumctl``. Raises Refused and ValueError."""
    variables = {name: value for name, value in os.environ.items() if value}
    if "ETCDCTL_DISCOVERY_SRV" in variables:
        raise ValueError(
            "ETCDCTL_DISCOVERY_SRV is set, but the client cannot look up SRV records: list the"
            " servers in ETCDCTL_ENDPOINTS instead"
        )
    if "ETCDCTL_ENDPOINTS" in variables or DIR_VARIABLE not in os.environ:
        return os.environ
    try:
        stored = read_access(os.environ[DIR_VARIABLE])
    except ValueError as error:
        raise Refused(str(error)) from None
    if has_user or variables.keys() & _IDENTITY:
        stored = {name: value for name, value in stored.items() if name not in _IDENTITY}
    return stored | variables


def _flag(variables: Mapping[str, str], name: str, *, default: bool) -> bool:
    value = variables.get(name)
    if value and value not in _TRUE | _FALSE:
        raise ValueError(f"{name} must be true or false, not {value!r}")
    return value in _TRUE if value else default


def _only(name: str, values: Iterable[str]) -> str:
    """Return the value of a setting that any of the URLs may contain; empty if none does."""
    found = set(values) - {""}
    if len(found) > 1:
        raise ValueError(f"the endpoints must not differ in their {name}")
    return next(iter(found), "")


def parse_login(user: str, password: str) -> tuple[str, str | None]:
    """Return the user name and the password, or None if there is no password. As with etcdctl, the
    password may follow the name after a colon. If it is given separately, a colon is part of the
    name."""
    if password:
        return user, password
    name, colon, after = user.partition(":")
    return name, after if colon else None


def _texts(endpoints: tuple[str | Iterable[str], ...]) -> list[str]:
    """Return the endpoints as a flat list. Each argument is a string, or a list of strings."""
    texts: list[str] = []
    for one in endpoints:
        texts += [one] if isinstance(one, str) or not isinstance(one, Iterable) else one
    for text in texts:
        if not isinstance(text, str):
            raise TypeError(f"an endpoint must be text, such as 'localhost:{PORT}', not {text!r}")
    if not texts:
        raise ValueError("the list of endpoints is empty")
    return texts


def _read(text: str) -> _Told:
    """Parse ``a:1,b:1``, URLs separated by commas, or one URL with all settings, such as
    ``etcd://user:password@a:1,b:1/prefix/?timeout=2``. The scheme ``etcds`` uses TLS."""
    scheme, _, rest = text.strip().partition("://")
    if scheme not in ("etcd", "etcds"):
        who = ""
        endpoints = []
        for one in text.split(","):
            # The last @ ends the password, which may contain others.
            before, _, place = one.rpartition("@")
            start, mark, found = before.rpartition("://")
            who = _only("user", (who, found))
            endpoints.append(f"{start}{mark}{place}")
        return _Told(endpoints, who)
    rest, _, query = rest.partition("?")
    rest, _, prefix = rest.partition("/")
    who, _, places = rest.rpartition("@")
    options = dict(pair.partition("=")[::2] for pair in query.split("&") if pair)
    if unknown := options.keys() - {"timeout", *_FILES}:
        raise ValueError(f"unknown settings in the URL: {', '.join(sorted(unknown))}")
    tls = "https://" if scheme == "etcds" else ""
    return _Told(
        [f"{tls}{place}" for place in places.split(",")],
        who,
        _plain(prefix),
        {name: _plain(value) for name, value in options.items()},
    )


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"timeout must be a number of seconds, not {text!r}") from None


def _plain(text: str) -> str:
    """Decode the percent escapes of a URL."""
    if "%" not in text:
        return text
    from urllib.parse import unquote

    return unquote(text)


def parse_endpoint(text: str, *, secure: bool) -> URL:
    """Parse ``host``, ``host:port`` or a URL. ``secure`` says whether to use TLS if the text does
    not specify it."""
    text = text.strip()
    scheme, found, rest = text.partition("://")
    if not found and text.startswith(("unix:", "unixs:")):
        scheme, _, rest = text.partition(":")
    elif not found:
        scheme, rest = ("https" if secure else "http"), text
    if scheme in ("unix", "unixs"):
        return URL(scheme, "", rest)
    host, colon, port = rest.rstrip("/").rpartition(":")
    if not colon or port.endswith("]"):  # [::1] has colons, but no port
        host, port = f"{host}{colon}{port}", str(PORT)
    if scheme not in ("http", "https") or not host or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"an endpoint must be host:port, or an http or https URL, not {text!r}")
    if host.count(":") > 1 and not host.startswith("["):
        raise ValueError(f"an IPv6 address must be in brackets, as in [::1]:{PORT}, not {text!r}")
    return URL(scheme, f"{host}:{port}")


def _credentials(files: dict[str, Any], tls: SSLContext | None, *, checked: bool) -> Credentials:
    # Imported only when needed: Python's ssl module alone takes more than 10 ms.
    from ssl import SSLContext

    from kvorum.client.credentials import FreshCredentials
    from kvorum.common.net.credentials import GivenCredentials
    from kvorum.common.net.tls.rules import BadCredentials, Rules

    if tls is not None:
        if not isinstance(tls, SSLContext):
            raise TypeError(f"tls must be an ssl.SSLContext, not {tls!r}")
        if any(files.values()):
            raise ValueError(
                "pass either tls=, which has its own certificates, or cacert=, cert= and key="
            )
        return GivenCredentials(tls)
    try:
        return FreshCredentials(Rules(**files, wants_certificate=checked))
    except BadCredentials as error:
        raise Refused(str(error)) from None
