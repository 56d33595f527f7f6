"""A member's TLS: which clients its listeners accept, and which certificate it presents to other
members."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final

from kvorum._common.log import format_exception_stack, get_logger
from kvorum._common.supervision import BackgroundTasks, keep_running, run_with_restarts
from kvorum._common.thread_pool import poll_in_thread
from kvorum._member.config import ServerConfig
from kvorum._member.config.tls_policies import (
    build_admin_tls_policy,
    build_client_tls_policy,
    build_peer_dial_tls_policy,
    build_peer_tls_policy,
    get_auto_tls_paths,
)
from kvorum._member.server.errors import StartError
from kvorum._wire.net.tls.certificate_files import load_key_pair
from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL

if TYPE_CHECKING:
    from kvorum._wire.net.tls.acceptor import TlsAcceptor

RELOAD_POLL_SECONDS: Final = 1.0
"""Seconds between two checks for changes of certificates, keys, CAs and revocation lists."""

lg = get_logger()


class TlsManager:
    """The TLS credentials of a member. Each kind of listener has an acceptor, which
    is None if there is no certificate. ``dial_credentials`` is for connections to other members.

    Changed files are reloaded while the member runs, until `close`.
    """

    def __init__(self, config: ServerConfig) -> None:
        """Raises StartError if a file cannot be used."""
        self.client_acceptor: TlsAcceptor | None = None
        self.metrics_acceptor: TlsAcceptor | None = None
        self.admin_acceptor: TlsAcceptor | None = None
        self.peer_acceptor: TlsAcceptor | None = None
        self.dial_credentials: TlsCredentials | None = None
        self._credentials: list[TlsCredentials] = []
        try:
            _create_auto_tls_certificates(config)
            self._set_up_client_tls(config)
            self._set_up_peer_tls(config)
        except TlsConfigError as error:
            raise StartError(str(error)) from error
        self._tasks = BackgroundTasks(on_failure=keep_running)
        if self._credentials:
            self._tasks.spawn(reload_credentials_on_change(self._credentials))

    def _set_up_client_tls(self, config: ServerConfig) -> None:
        policy = build_client_tls_policy(config)
        if policy is None:
            return
        # Imported here and in `_set_up_peer_tls`, because a member without TLS does not need it.
        from kvorum._wire.net.tls.acceptor import TlsAcceptor

        credentials = self._load_credentials("starting with client TLS", policy, accepting=True)
        self.client_acceptor = TlsAcceptor(credentials, "client")
        # As in etcd, only the metrics listeners check that the client's address matches its
        # certificate.
        checks_address = not config.client_skip_client_san_verification
        self.metrics_acceptor = TlsAcceptor(credentials, "client", checks_address=checks_address)
        # This certificate is not used here, but like etcd, the member refuses to start if it is
        # invalid.
        if config.client_cert_file:
            from kvorum._wire.net.tls.ssl_contexts import UnpatchedSslContext

            unused = UnpatchedSslContext(ssl.PROTOCOL_TLS_CLIENT)
            load_key_pair(unused, config.client_cert_file, config.client_key_file)

    def _set_up_peer_tls(self, config: ServerConfig) -> None:
        policy = build_peer_tls_policy(config)
        if policy is not None:
            from kvorum._wire.net.tls.acceptor import TlsAcceptor

            credentials = self._load_credentials("starting with peer TLS", policy, accepting=True)
            checks_address = not config.peer_skip_client_san_verification
            self.peer_acceptor = TlsAcceptor(credentials, "peer", checks_address=checks_address)
            if config.listen_admin_urls:
                policy = build_admin_tls_policy(config)
                admin = self._load_credentials("starting with admin TLS", policy, accepting=True)
                self.admin_acceptor = TlsAcceptor(admin, "client")
        policy = build_peer_dial_tls_policy(config)
        if policy is not None:
            self.dial_credentials = self._load_credentials(
                "connecting to members over TLS", policy, accepting=False
            )

    def _load_credentials(
        self, message: str, policy: TlsConfig, *, accepting: bool
    ) -> TlsCredentials:
        credentials = TlsCredentials(policy, server_side=accepting)
        self._credentials.append(credentials)
        lg.info(message, tls_info=str(policy), cipher_suites=policy.cipher_suites)
        return credentials

    def close(self) -> None:
        """Abort all pending handshakes, and stop checking files for changes."""
        self._tasks.cancel()
        for acceptor in (
            self.client_acceptor,
            self.metrics_acceptor,
            self.admin_acceptor,
            self.peer_acceptor,
        ):
            if acceptor is not None:
                acceptor.close()


async def reload_credentials_on_change(all_credentials: list[TlsCredentials]) -> None:
    """Reload certificates, keys, CAs and revocation lists whenever their files change."""

    def reload() -> None:
        for credentials in all_credentials:
            files = credentials.config.files
            try:
                if credentials.reload_if_changed():
                    lg.info("reloaded changed certificates", files=files)
            except Exception as error:  # one bad file must not keep the others from being reloaded
                msg = "cannot load changed certificates, keeping the previous ones"
                if isinstance(error, TlsConfigError):
                    lg.warn(msg, files=files, error=error)
                else:
                    lg.error(
                        msg, files=files, error=error, stacktrace=format_exception_stack(error)
                    )

    await run_with_restarts(poll_in_thread, reload, RELOAD_POLL_SECONDS)


def _create_auto_tls_certificates(config: ServerConfig) -> None:
    """Create the certificates for ``--auto-tls`` and ``--peer-auto-tls``, if enabled and missing.
    Raises TlsConfigError."""
    client_urls = (*config.listen_client_urls, *config.listen_client_http_urls)
    if config.auto_tls and not config.cert_file:
        _create_self_signed_certificate(config, "client", client_urls)
    if config.peer_auto_tls and not config.peer_cert_file:
        _create_self_signed_certificate(config, "peer", config.listen_peer_urls)


def _create_self_signed_certificate(config: ServerConfig, kind: str, urls: tuple[URL, ...]) -> None:
    from kvorum._wire.net.tls.self_signed import ensure_self_signed_certificate

    # A Unix socket has no host. Clients expect a certificate for localhost there, see `net.dialer`.
    hosts = {url.host or "localhost" for url in urls}
    ensure_self_signed_certificate(
        get_auto_tls_paths(config, kind), hosts, config.self_signed_cert_validity
    )
