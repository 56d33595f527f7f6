"""A member's TLS: which clients its listeners accept, and which certificate it presents to other
members."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Final

from kvorum.common.config import ServerConfig
from kvorum.common.config.tls import client_rules, own_certificate, peer_dialing_rules, peer_rules
from kvorum.common.log import get_logger
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.files import load_pair
from kvorum.common.net.tls.rules import BadCredentials, Rules
from kvorum.common.net.urls import URL
from kvorum.member.server.errors import StartError

if TYPE_CHECKING:
    from kvorum.common.net.tls.acceptor import Acceptor

LOOK_SECONDS: Final = 1.0
"""Seconds between two checks for changes of certificates, keys, CAs and revocation lists."""

lg = get_logger()


class Security:
    """The credentials of a member. There are acceptors for three kinds of listeners, which are None
    if there is no certificate. ``dialing`` is for connections to other members.

    Changed files are reloaded while the member runs, until `close`.
    """

    def __init__(self, config: ServerConfig) -> None:
        """Raises StartError if a file cannot be used."""
        self.clients: Acceptor | None = None
        self.metrics: Acceptor | None = None
        self.peers: Acceptor | None = None
        self.dialing: Credentials | None = None
        self._credentials: list[Credentials] = []
        try:
            _make_own_certificates(config)
            self._serve_clients(config)
            self._meet_peers(config)
        except BadCredentials as error:
            raise StartError(str(error)) from error
        files = self._credentials
        self._following = asyncio.create_task(follow_files(files)) if files else None

    def _serve_clients(self, config: ServerConfig) -> None:
        rules = client_rules(config)
        if rules is None:
            return
        # Imported here and in `_meet_peers`, because a member without TLS does not need it.
        from kvorum.common.net.tls.acceptor import Acceptor

        credentials = self._take("starting with client TLS", rules, accepting=True)
        self.clients = Acceptor(credentials, "client")
        # As in etcd, only the metrics listeners check that the client's address matches its
        # certificate.
        checks_address = not config.client_skip_client_san_verification
        self.metrics = Acceptor(credentials, "client", checks_address=checks_address)
        # This certificate is not used here, but like etcd, the member refuses to start if it is
        # invalid.
        if config.client_cert_file:
            unused = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            load_pair(unused, config.client_cert_file, config.client_key_file)

    def _meet_peers(self, config: ServerConfig) -> None:
        rules = peer_rules(config)
        if rules is not None:
            from kvorum.common.net.tls.acceptor import Acceptor

            credentials = self._take("starting with peer TLS", rules, accepting=True)
            checks_address = not config.peer_skip_client_san_verification
            self.peers = Acceptor(credentials, "peer", checks_address=checks_address)
        rules = peer_dialing_rules(config)
        if rules is not None:
            self.dialing = self._take("connecting to members over TLS", rules, accepting=False)

    def _take(self, message: str, rules: Rules, *, accepting: bool) -> Credentials:
        credentials = Credentials(rules, accepting=accepting)
        self._credentials.append(credentials)
        lg.info(message, tls_info=str(rules), cipher_suites=rules.cipher_suites)
        return credentials

    def close(self) -> None:
        """Abort all pending handshakes, and stop checking files for changes."""
        if self._following is not None:
            self._following.cancel()
        for acceptor in (self.clients, self.metrics, self.peers):
            if acceptor is not None:
                acceptor.close()


async def follow_files(all_credentials: list[Credentials]) -> None:
    """Reload certificates, keys, CAs and revocation lists whenever their files change."""
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        for credentials in all_credentials:
            files = credentials.rules.files
            try:
                if await asyncio.to_thread(credentials.look):
                    lg.info("reloaded changed certificates", files=files)
            except BadCredentials as error:
                msg = "cannot load changed certificates, keeping the previous ones"
                lg.warn(msg, files=files, error=error)


def _make_own_certificates(config: ServerConfig) -> None:
    """Create the certificates for ``--auto-tls`` and ``--peer-auto-tls``, if enabled and missing.
    Raises BadCredentials."""
    clients = (*config.listen_client_urls, *config.listen_client_http_urls)
    if config.auto_tls and not config.cert_file:
        _make_own_certificate(config, "client", clients)
    if config.peer_auto_tls and not config.peer_cert_file:
        _make_own_certificate(config, "peer", config.listen_peer_urls)


def _make_own_certificate(config: ServerConfig, kind: str, urls: tuple[URL, ...]) -> None:
    from kvorum.common.net.tls.selfsigned import self_signed

    # A Unix socket has no host. Clients expect a certificate for localhost there, see `net.dialer`.
    hosts = {url.host or "localhost" for url in urls}
    self_signed(own_certificate(config, kind), hosts, config.self_signed_cert_validity)
