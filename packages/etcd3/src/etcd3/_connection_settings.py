"""Converts python-etcd3's connection arguments into Kvorum client settings."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.client.settings import ClientSettings, StrPath, resolve_settings

GrpcOptions: TypeAlias = Mapping[str, Any] | Iterable[tuple[str, Any]]

_SERVER_NAME_OPTION: Final = "grpc.ssl_target_name_override"
"""This is the only gRPC option that is supported. It sets the host name to expect in the servers'
certificates."""


class CertificateFiles(NamedTuple):
    """The paths of the TLS certificate and key files. If no CA certificate is given, the system's
    trust store is used."""

    ca_cert: StrPath | None = None
    cert_key: StrPath | None = None
    cert_cert: StrPath | None = None


class Endpoint:
    """The address of a server. ``creds`` must come from the client's ``get_secure_creds``.
    ``time_retry`` has no effect, because the client retries a failed server once it has tried all
    the others."""

    def __init__(
        self,
        host: str,
        port: int | str,
        secure: bool = True,
        creds: CertificateFiles | None = None,
        time_retry: float = 300.0,
        opts: GrpcOptions | None = None,
    ) -> None:
        if not isinstance(creds, CertificateFiles | None):
            raise TypeError(f"creds must come from Etcd3Client.get_secure_creds(), not {creds!r}")
        self.host = host
        self.port = port
        self.secure = secure
        self.credentials = creds
        self.opts = dict(opts or ())
        is_bare_ipv6 = host.count(":") > 1 and not host.startswith("[")
        self.netloc = f"[{host}]:{port}" if is_bare_ipv6 else f"{host}:{port}"

    def __str__(self) -> str:
        return f"{'https' if self.secure else 'http'}://{self.netloc}"


def build_client_settings(
    endpoints: Sequence[Endpoint], user: str | None, password: str | None, timeout: float
) -> ClientSettings:
    """Return the client's settings. Raises ValueError if the arguments are inconsistent, and
    FileNotFoundError if a certificate file is missing."""
    if not endpoints:
        raise ValueError("at least one endpoint is required")
    if (user is None) != (password is None):
        raise ValueError("pass both user and password, or neither")
    tls = {
        (endpoint.credentials or CertificateFiles(), endpoint.opts.get(_SERVER_NAME_OPTION, ""))
        for endpoint in endpoints
        if endpoint.secure
    }
    if len(tls) > 1:
        raise ValueError("all secure endpoints must have the same creds and server name")
    files, server_name = tls.pop() if tls else (CertificateFiles(), "")
    if bool(files.cert_key) != bool(files.cert_cert):
        raise ValueError("pass both cert_key and cert_cert, or neither")
    paths = (files.ca_cert, files.cert_cert, files.cert_key)
    for path in paths:
        if path:
            os.stat(path)
    urls = tuple(map(str, endpoints))
    settings = resolve_settings(urls, (user, password), paths, tls=None, timeout=timeout)
    if server_name and (credentials := settings.credentials):
        return settings._replace(
            credentials=type(credentials)(credentials.config._replace(server_name=server_name))
        )
    return settings
