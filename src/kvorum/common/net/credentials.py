"""The certificates and TLS settings of one side of connections. They can be replaced while
connections are open."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvorum.common.net.tls.context import AcceptingContext, opening_context, verify_as_go
from kvorum.common.net.tls.files import fingerprint, load_pair, read_revoked, trust
from kvorum.common.net.tls.lookalikes import Lookalikes
from kvorum.common.net.tls.names import common_name, is_for
from kvorum.common.net.tls.rules import DEFAULT_CIPHERS, VERSIONS, BadCredentials, Rules, ciphers

ALPN: Final = ["h2", "http/1.1"]


class Unwanted(ConnectionAbortedError):
    """Raised for a valid certificate whose owner may not connect, because it was revoked or does
    not have an allowed name."""


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    revoked: frozenset[int]
    lookalikes: Lookalikes | None = None
    """None if the system's CAs are trusted, or if certificates are not checked."""


class Credentials:
    """The TLS settings from `Rules`, with the contents of their files.

    New connections use the latest files. Open connections keep their original settings.
    """

    def __init__(self, rules: Rules, *, accepting: bool = False) -> None:
        """``accepting`` is for incoming connections. Raises BadCredentials."""
        self.rules = rules
        self._accepting = accepting
        # Recorded before the files are read, so that the next check detects a change in between.
        self._seen = self._taken = self._fingerprints()
        self._problem = ""
        self._loaded = self._load()

    @property
    def context(self) -> ssl.SSLContext:
        """The TLS context for a new connection."""
        return self._loaded.context

    def check(self, connection: ssl.SSLObject) -> None:
        """Raise Unwanted if the other side's certificate was revoked, or does not have an allowed
        name. OpenSSL has already verified its chain."""
        certificate: Mapping[str, Any] | None = connection.getpeercert()
        # Only possible where no certificate is required.
        if not certificate:
            return
        rules = self.rules
        revoked = self._loaded.revoked
        if revoked:
            # The message is etcd's. It tells the client's owner which certificate in the chain was
            # revoked.
            for serial in _serials(connection):
                if serial in revoked:
                    raise Unwanted(f"transport: certificate serial {serial:x} revoked")
        if rules.allowed_names and common_name(certificate) not in rules.allowed_names:
            raise Unwanted("client certificate authentication failed")
        if rules.allowed_hosts and not any(is_for(certificate, h) for h in rules.allowed_hosts):
            raise Unwanted("client certificate authentication failed")

    def look(self) -> bool:
        """Reload the files if they have changed, and return whether they were reloaded. Call this
        regularly, in a thread because disks can be slow.

        A change takes effect only if the next call finds the same files, because a file may be half
        written, or its key may not be there yet. If the new files cannot be used, the previous ones
        stay in use, and BadCredentials is raised once for each cause.
        """
        found = self._fingerprints()
        lookalikes = self._loaded.lookalikes
        if found == self._taken and not (lookalikes and lookalikes.are_outdated):
            return False
        # Changed since the last check. Wait until the files stay the same.
        if found != self._seen:
            self._seen = found
            return False
        try:
            loaded = self._load()
        except BadCredentials as error:
            if str(error) == self._problem:
                return False
            self._problem = str(error)
            raise
        self._loaded, self._taken, self._problem = loaded, found, ""
        return True

    def _fingerprints(self) -> tuple[tuple[int, ...], ...]:
        return tuple(map(fingerprint, self.rules.files))

    def _load(self) -> _Loaded:
        rules = self.rules
        context = _accepting_context(rules) if self._accepting else self._opening_context()
        # TLS 1.0 and 1.1 are deprecated (RFC 8996). Go's servers also start at 1.2.
        context.minimum_version = VERSIONS[rules.min_version or "TLS1.2"]
        context.maximum_version = VERSIONS[rules.max_version]
        _choose_ciphers(context, rules)
        if rules.cert_file:
            load_pair(context, rules.cert_file, rules.key_file)
        revoked = read_revoked(rules.crl_file) if rules.crl_file else frozenset[int]()
        lookalikes = None
        if rules.wants_certificate and rules.ca_file:
            lookalikes = Lookalikes(context, of_clients=self._accepting)
        return _Loaded(context, revoked, lookalikes)

    def _opening_context(self) -> ssl.SSLContext:
        context = opening_context(self.check)
        # As in Go, only names in subjectAltName count.
        context.hostname_checks_common_name = False
        if self.rules.wants_certificate:
            _trust(context, self.rules)
        # For ``--insecure-skip-tls-verify`` and similar flags: the connection is encrypted, but the
        # server's identity is not verified.
        else:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


class GivenCredentials(Credentials):
    """Credentials for outgoing connections with an ``ssl.SSLContext`` that the program has created
    itself."""

    def __init__(self, context: ssl.SSLContext) -> None:
        # Set first, because the constructor calls `_load`.
        self._given = context
        super().__init__(Rules())

    def _load(self) -> _Loaded:
        return _Loaded(self._given, frozenset())


def _accepting_context(rules: Rules) -> ssl.SSLContext:
    context = AcceptingContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(ALPN)
    # Without session tickets, TLS 1.3 sessions cannot be resumed, which would skip the certificate
    # check. TLS 1.2 sessions end with their context, so with every change of the files. Besides,
    # creating tickets takes half of a handshake's time, and hardly any client uses them.
    context.num_tickets = 0
    # A renegotiation costs the server much CPU time, and the client none.
    context.options |= ssl.OP_NO_RENEGOTIATION
    if rules.wants_certificate:
        context.verify_mode = ssl.CERT_REQUIRED
        _trust(context, rules)
    return context


def _trust(context: ssl.SSLContext, rules: Rules) -> None:
    verify_as_go(context)
    if rules.ca_file:
        trust(context, rules.ca_file)
    else:
        context.load_default_certs()


def _choose_ciphers(context: ssl.SSLContext, rules: Rules) -> None:
    chosen = ciphers(rules.cipher_suites) if rules.cipher_suites else DEFAULT_CIPHERS
    if chosen:
        context.set_ciphers(chosen)
    # All chosen suites belong to TLS 1.3, so TLS 1.2 would not have any.
    else:
        context.minimum_version = ssl.TLSVersion.TLSv1_3


def _serials(connection: ssl.SSLObject) -> list[int]:
    """Return the serial numbers of the other side's certificate and of the CA certificates sent
    with it, because revoked CAs count, too. Python has a public method for this only since 3.13,
    and that returns the certificates undecoded."""
    chain = connection._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
    return [int(sent.get_info()["serialNumber"], 16) for sent in chain or ()]
