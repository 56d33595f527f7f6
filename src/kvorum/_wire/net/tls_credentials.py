"""The certificates and TLS settings of one side of connections. They can be replaced while
connections are open."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from threading import RLock
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from kvorum._common.per_process import PerProcess
from kvorum._wire.net.tls.certificate_files import (
    load_key_pair,
    load_trusted_cas,
    read_revoked_serials,
    stat_fingerprint,
)
from kvorum._wire.net.tls.config import (
    DEFAULT_CIPHERS,
    TLS_VERSIONS,
    TlsConfig,
    to_openssl_cipher_list,
)
from kvorum._wire.net.tls.same_subject_certs import SameSubjectCertVerifier
from kvorum._wire.net.tls.san_verification import get_common_name, is_valid_for_host
from kvorum._wire.net.tls.ssl_contexts import (
    ClientSslContext,
    ServerSslContext,
    set_go_compatible_verify_flags,
)

ALPN_PROTOCOLS: Final = ["h2", "http/1.1"]
_http2_contexts: Final[WeakSet[ssl.SSLContext]] = WeakSet()
_http2_lock: Final = PerProcess(RLock)  # reentrant, because a signal handler may connect, too


class CertificateRejectedError(ConnectionAbortedError):
    """Raised for a valid certificate whose owner may not connect, because it was revoked or does
    not have an allowed name."""


class _LoadedTlsState(NamedTuple):
    context: ssl.SSLContext
    revoked: frozenset[int]
    same_subject_verifier: SameSubjectCertVerifier | None = None
    """None if the system's CAs are trusted, or if certificates are not checked."""


class TlsCredentials:
    """The TLS settings from `TlsConfig`, with the contents of their files.

    New connections use the latest files. Open connections keep their original settings.
    """

    def __init__(self, config: TlsConfig, *, server_side: bool = False) -> None:
        """``server_side`` is for incoming connections. Raises TlsConfigError."""
        self.config = config
        self._server_side = server_side
        # Recorded before the files are read, so that the next check detects a change in between.
        self._seen_fingerprints = self._loaded_fingerprints = self._read_file_fingerprints()
        self._last_error = ""
        self._loaded = self._load()

    @property
    def context(self) -> ssl.SSLContext:
        """The TLS context for a new connection."""
        return self._loaded.context

    def prepare_http2_context(self) -> ssl.SSLContext:
        """Make `context` offer HTTP/2, and return it. Otherwise, etcd would expect HTTP/1.1."""
        context = self.context
        # Only once: OpenSSL frees the previous list, which another thread may be copying for its
        # connection. Several clients can share a context.
        if context not in _http2_contexts:
            with _http2_lock():
                if context not in _http2_contexts:
                    context.set_alpn_protocols(["h2"])
                    _http2_contexts.add(context)
        return context

    def check_peer_certificate(self, connection: ssl.SSLObject) -> None:
        """Raise CertificateRejectedError if the other side's certificate was revoked, or does not
        have an allowed name. OpenSSL has already verified its chain."""
        certificate: Mapping[str, Any] | None = connection.getpeercert()
        # Only possible where no certificate is required.
        if not certificate:
            return
        config = self.config
        revoked = self._loaded.revoked
        if revoked:
            # The message is etcd's. It tells the client's owner which certificate in the chain was
            # revoked.
            for serial in _get_peer_chain_serials(connection):
                if serial in revoked:
                    raise CertificateRejectedError(
                        f"transport: certificate serial {serial:x} revoked"
                    )
        if config.allowed_names and get_common_name(certificate) not in config.allowed_names:
            raise CertificateRejectedError("client certificate authentication failed")
        if config.allowed_hosts and not any(
            is_valid_for_host(certificate, h) for h in config.allowed_hosts
        ):
            raise CertificateRejectedError("client certificate authentication failed")

    def reload_if_changed(self) -> bool:
        """Reload the files if they have changed, and return whether they were reloaded. Call this
        regularly, in a thread because disks can be slow.

        A change takes effect only if the next call finds the same files, because a file may be half
        written, or its key may not be there yet. If the new files cannot be used, the previous ones
        stay in use, and the error, normally TlsConfigError, is raised once for each cause.
        """
        fingerprints = self._read_file_fingerprints()
        verifier = self._loaded.same_subject_verifier
        if fingerprints == self._loaded_fingerprints and not (
            verifier and verifier.needs_new_context
        ):
            return False
        # Changed since the last check. Wait until the files stay the same.
        if fingerprints != self._seen_fingerprints:
            self._seen_fingerprints = fingerprints
            return False
        try:
            loaded = self._load()
        except Exception as error:
            if repr(error) == self._last_error:
                return False
            self._last_error = repr(error)
            raise
        self._loaded, self._loaded_fingerprints, self._last_error = loaded, fingerprints, ""
        return True

    def _read_file_fingerprints(self) -> tuple[tuple[int, ...], ...]:
        return tuple(map(stat_fingerprint, self.config.files))

    def _load(self) -> _LoadedTlsState:
        config = self.config
        context = (
            _create_server_context(config) if self._server_side else self._create_client_context()
        )
        # TLS 1.0 and 1.1 are deprecated (RFC 8996). Go's servers also start at 1.2.
        context.minimum_version = TLS_VERSIONS[config.min_version or "TLS1.2"]
        context.maximum_version = TLS_VERSIONS[config.max_version]
        _configure_ciphers(context, config)
        if config.cert_file:
            load_key_pair(context, config.cert_file, config.key_file)
        revoked = read_revoked_serials(config.crl_file) if config.crl_file else frozenset[int]()
        verifier = None
        if config.verify_peer and config.ca_file:
            verifier = SameSubjectCertVerifier(context, server_side=self._server_side)
        return _LoadedTlsState(context, revoked, verifier)

    def _create_client_context(self) -> ssl.SSLContext:
        context = ClientSslContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_certificate = self.check_peer_certificate
        # As in Go, only names in subjectAltName count.
        context.hostname_checks_common_name = False
        if self.config.verify_peer:
            _configure_trusted_cas(context, self.config)
        # For ``--insecure-skip-tls-verify`` and similar flags: the connection is encrypted, but the
        # server's identity is not verified.
        else:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


class SslContextCredentials(TlsCredentials):
    """Credentials for outgoing connections with an ``ssl.SSLContext`` that the application has
    created itself."""

    def __init__(self, context: ssl.SSLContext) -> None:
        # Set first, because the constructor calls `_load`.
        self._user_context = context
        super().__init__(TlsConfig())

    def _load(self) -> _LoadedTlsState:
        return _LoadedTlsState(self._user_context, frozenset())


def _create_server_context(config: TlsConfig) -> ssl.SSLContext:
    context = ServerSslContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(ALPN_PROTOCOLS)
    # Without session tickets, TLS 1.3 sessions cannot be resumed, which would skip the certificate
    # check. TLS 1.2 sessions end with their context, so with every change of the files. Besides,
    # creating tickets takes half of a handshake's time, and hardly any client uses them.
    context.num_tickets = 0
    # A renegotiation costs the server much CPU time, and the client none.
    context.options |= ssl.OP_NO_RENEGOTIATION
    if config.verify_peer:
        context.verify_mode = ssl.CERT_REQUIRED
        _configure_trusted_cas(context, config)
    return context


def _configure_trusted_cas(context: ssl.SSLContext, config: TlsConfig) -> None:
    set_go_compatible_verify_flags(context)
    if config.ca_file:
        load_trusted_cas(context, config.ca_file)
    else:
        context.load_default_certs()


def _configure_ciphers(context: ssl.SSLContext, config: TlsConfig) -> None:
    cipher_list = (
        to_openssl_cipher_list(config.cipher_suites) if config.cipher_suites else DEFAULT_CIPHERS
    )
    if cipher_list:
        context.set_ciphers(cipher_list)
    # All chosen suites belong to TLS 1.3, so TLS 1.2 would not have any.
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


def _get_peer_chain_serials(connection: ssl.SSLObject) -> list[int]:
    """Return the serial numbers of the other side's certificate and of the CA certificates sent
    with it, because revoked CAs count, too. Python has a public method for this only since 3.13,
    and that returns the certificates undecoded."""
    chain = connection._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
    return [int(certificate.get_info()["serialNumber"], 16) for certificate in chain or ()]
