"""The dashboard at /ui/: static files for a web page that uses the JSON gateway, like any other
client.

This module contains no secrets and makes no access decisions, which are up to the gateway. It
ensures that the page runs only its own code, and that other pages cannot embed it in a frame.

Without a diagnosis for seven seconds, the Overview calls the state unknown. It knows the database's
growth after ten minutes, or earlier if the database is about to fill. Suggested commands are quoted
for bash and zsh. The editor keeps a draft until the page is reloaded, and if saving times out, it
is safe to save again. Statistics use only the first 256 bytes and 12 parts of a key, and the first
100 characters of a user name.

The page can do nothing that another client cannot. Its token and unsaved edits are only in memory,
so there are no cookies that other pages could use. Requests from other websites are rejected by
their ``Origin`` before they reach a handler (`HostOriginPolicy`).

Without a quorum, a login through the log would wait forever. So the member checks the password
itself, and issues a token that gives no access to keys, and expires when a new leader is elected.

A visitor causes one request per second. A diagnosis counts for seven seconds, and after that, the
pages call every member's state unknown.
"""

from __future__ import annotations

import gzip
import os
import re
from base64 import b64encode
from hashlib import sha256
from html import escape
from pathlib import Path
from string import Template
from typing import Final, NamedTuple

from kvorum._common.member_env_file import DirectoryMode, find_directory_mode
from kvorum._common.shell_commands import format_command
from kvorum._member.config import ServerConfig
from kvorum._wire.http2.server.http_messages import (
    NO_SNIFF,
    Headers,
    HttpResponse,
    accepts_gzip,
    method_not_allowed_response,
    not_found_response,
)

UI_DIRECTORY: Final = Path(__file__).with_name("ui")
URL_PREFIX: Final = "/ui/"
INDEX_FILE: Final = "index.html"
DEFAULT_TOKEN_PATTERN: Final = re.compile("etcd-cluster|[0-9a-f]{16}")
"""Cluster tokens that the user did not choose: the default, and those created by ``kvorum up``."""

_JAVASCRIPT_TYPE: Final = "text/javascript; charset=utf-8"
_CONTENT_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": _JAVASCRIPT_TYPE,
    ".mjs": _JAVASCRIPT_TYPE,
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
    ".woff2": "font/woff2",
}
"""The content type for each file extension. Files with other extensions are not served."""
_PRECOMPRESSED_SUFFIX: Final = ".woff2"

_IMPORT_MAP: Final = re.compile(r'<script type="importmap">(.*?)</script>', re.DOTALL)
"""The import map tells a browser which file ``import "preact"`` refers to. It must be part of the
page."""
_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self' 'sha256-{digest}'; style-src 'self'; font-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)


class _StaticFile(NamedTuple):
    """A file that is ready to send. ``body`` is compressed if ``is_gzipped``."""

    body: bytes
    is_gzipped: bool
    etag: str
    headers: Headers


class Dashboard:
    """Serves requests for paths under `URL_PREFIX`."""

    def __init__(self, config: ServerConfig) -> None:
        """Read and compress the files, which takes a moment."""
        token, directory = config.initial_cluster_token, Path(config.data_dir).parent
        manager = find_directory_mode(directory)
        variables = {
            "cluster": "Kvorum" if DEFAULT_TOKEN_PATTERN.fullmatch(token) else token,
            "member": config.name,
            "mode": config.ui,
            "endpoints": " ".join(map(str, config.advertise_client_urls)),
            "directory": "",
            "manager": manager.name.lower() if manager else "",
        }
        if manager is DirectoryMode.LOCAL:
            path = os.fsencode(directory).decode(errors="replace")
            variables |= {"cluster": Path(path).name, "directory": format_command(directory)}
        self._files = _load_static_files(UI_DIRECTORY, variables)

    def serve_file(
        self, method: str, path: str, if_none_match: str, accept_encoding: str
    ) -> HttpResponse:
        """Return the response for a static file."""
        if method != "GET":
            return method_not_allowed_response("GET")
        file = self._files.get(path.removeprefix(URL_PREFIX) or INDEX_FILE)
        if file is None:
            return not_found_response()
        # The header may contain several tags.
        if file.etag in if_none_match:
            return HttpResponse(304, b"", file.headers)
        if not file.is_gzipped:
            return HttpResponse(200, file.body, file.headers)
        if accepts_gzip(accept_encoding):
            return HttpResponse(200, file.body, [*file.headers, ("Content-Encoding", "gzip")])
        return HttpResponse(200, gzip.decompress(file.body), file.headers)


def _load_static_files(directory: Path, variables: dict[str, str]) -> dict[str, _StaticFile]:
    """Return all files by their paths relative to ``directory``. ``variables`` are substituted into
    the index page."""
    bodies = {
        str(path.relative_to(directory)): path.read_bytes()
        for path in directory.rglob("*")
        if path.suffix in _CONTENT_TYPES
    }
    template = Template(bodies[INDEX_FILE].decode())
    html = template.substitute({name: escape(text) for name, text in variables.items()})
    bodies[INDEX_FILE] = html.encode()
    match = _IMPORT_MAP.search(html)
    assert match is not None, "the page has an import map"
    digest = b64encode(sha256(match[1].encode()).digest()).decode()
    security_headers = [
        ("Content-Security-Policy", _CONTENT_SECURITY_POLICY.format(digest=digest)),
        ("Cross-Origin-Resource-Policy", "same-origin"),
        ("Referrer-Policy", "no-referrer"),
        ("X-Frame-Options", "DENY"),
        NO_SNIFF,
    ]
    return {
        name: _build_static_file(Path(name).suffix, body, security_headers)
        for name, body in bodies.items()
    }


def _build_static_file(suffix: str, body: bytes, security_headers: Headers) -> _StaticFile:
    # A weak tag (``W/``), because the compressed and the uncompressed form of a file share it (RFC
    # 9110, section 8.8.1).
    etag = f'W/"{sha256(body).hexdigest()[:20]}"'
    headers = [
        ("Content-Type", _CONTENT_TYPES[suffix]),
        # Browsers revalidate each file, and get a 304 if it is unchanged. So no old files remain
        # after an upgrade.
        ("Cache-Control", "no-cache"),
        ("ETag", etag),
        ("Vary", "Accept-Encoding"),
        *security_headers,
    ]
    if suffix == _PRECOMPRESSED_SUFFIX:
        return _StaticFile(body, False, etag, headers)
    return _StaticFile(gzip.compress(body, 9), True, etag, headers)
