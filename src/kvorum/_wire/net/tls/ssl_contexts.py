"""TLS contexts whose connections tell the other side why a handshake failed.

Event loops close the socket of a failed handshake before the alert is sent. The other side could
then only log that the connection was closed. So the alert is written to the socket directly.

The context for accepted connections can also continue a handshake whose first bytes were already
read.
"""

from __future__ import annotations

import os
import ssl
from _ssl import _SSLContext
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    _StandardContext = ssl.SSLContext
else:
    _StandardContext = next(one for one in _SSLContext.__subclasses__() if one.__module__ == "ssl")


class UnpatchedSslContext(_StandardContext):
    """The standard library's context, even if a package has replaced ``ssl.SSLContext``.
    truststore's replacement also trusts the system's CAs, whatever file it is given."""

    if not TYPE_CHECKING:
        # The standard setters look up ``ssl.SSLContext``, and then call themselves forever.
        options = _SSLContext.options
        verify_flags = _SSLContext.verify_flags
        verify_mode = _SSLContext.verify_mode
        minimum_version = _SSLContext.minimum_version
        maximum_version = _SSLContext.maximum_version

        @property
        def __class__(self):
            return ssl.SSLContext  # event loops check the type

    def wrap_socket(self, sock: Any, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        for base in ssl.SSLContext.__mro__:
            if base.__module__ == "gevent.ssl":  # only its sockets let other greenlets run
                wrapper: Callable[..., ssl.SSLSocket] = vars(base)["sslsocket_class"]
                return wrapper(sock, *args, **kwargs, _context=self)
        return super().wrap_socket(sock, *args, **kwargs)


class IncomingHandshake(Protocol):
    """A handshake that a client has started."""

    hello: bytes
    """The bytes read from the client so far."""

    def send_alert(self, alert: bytes) -> None:
        """Tell the other side why the handshake failed. The socket is closed right afterwards."""


class AlertSendingSslObject(ssl.SSLObject):
    """The TLS state of a connection. ``send_alert`` and ``outgoing`` are set right after its
    creation."""

    send_alert: Callable[[bytes], None]
    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            self.send_alert(self.get_alert_for_error(error))
            raise
        # The callback of `same_subject_certs` would also run for every record. Only another context
        # removes it, which is safe if no renegotiation can follow.
        if self.version() == "TLSv1.3" and self.context.verify_mode == ssl.CERT_REQUIRED:
            self.context = _get_empty_context()

    def get_alert_for_error(self, _: ssl.SSLError) -> bytes:
        """Return the alert to send to the other side."""
        # OpenSSL has written the alert to this buffer, from which the event loop would have sent
        # it.
        return self.outgoing.read()


@cache
def _get_empty_context() -> ssl.SSLContext:
    """Return a context that has no certificate, and trusts none. It must require one, or
    ``getpeercert`` would hide the certificate from the checks after the handshake."""
    return UnpatchedSslContext(ssl.PROTOCOL_TLS_CLIENT)


_BAD_CERTIFICATE_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x2a"
"""The alert bad_certificate (RFC 8446, section 6). It is not encrypted, because a client does not
encrypt anything before it has accepted the server's certificate. OpenSSL's servers accept this."""


class ClientSslObject(AlertSendingSslObject):
    """The TLS state of an outgoing connection. ``check_certificate`` is set right after its
    creation."""

    check_certificate: Callable[[ssl.SSLObject], None]

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
            self.check_certificate(self)
        except ssl.SSLError:
            raise
        except OSError as error:
            # In earlier versions of TLS, the server has already completed its handshake.
            if self.version() == "TLSv1.3":
                self.send_alert(_BAD_CERTIFICATE_ALERT)
            # Event loops expect only this type of error from a handshake, and log readers need the
            # reason.
            ssl_error = ssl.SSLError(ssl.SSL_ERROR_SSL, str(error))
            ssl_error.reason = str(error)
            raise ssl_error from error

    def get_alert_for_error(self, error: ssl.SSLError) -> bytes:
        """Return the alert that Go sends for all problems with a server's certificate, because
        people search the logs of members for it."""
        alert = super().get_alert_for_error(error)
        return _BAD_CERTIFICATE_ALERT if isinstance(error, ssl.SSLCertVerificationError) else alert


class ServerSslContext(UnpatchedSslContext):
    """The context for incoming connections. Before each connection object is created, set ``next``
    to its handshake, because event loops cannot pass it as an argument."""

    sslobject_class = AlertSendingSslObject
    next: IncomingHandshake

    def wrap_bio(self, incoming: Any, outgoing: Any, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        incoming.write(self.next.hello)
        ssl_object = super().wrap_bio(incoming, outgoing, *args, **kwargs)
        assert isinstance(ssl_object, AlertSendingSslObject)
        ssl_object.send_alert, ssl_object.outgoing = self.next.send_alert, outgoing
        return ssl_object


def set_go_compatible_verify_flags(context: ssl.SSLContext) -> None:
    """Make connections of ``context`` accept the same certificates as Go does, whatever Python's
    default is.

    Everything in a file of trusted certificates is trusted: a root CA, an intermediate CA, or the
    other side's own certificate. Certificates do not need an authority key identifier, which
    `ssl.create_default_context` requires since Python 3.13.
    """
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


CONNECTING_FD: ContextVar[int] = ContextVar("CONNECTING_FD", default=-1)
"""The file descriptor of the connection that is being opened, because event loops do not pass it to
the context. It is a number and not a socket object, because that would close its descriptor when it
is garbage-collected, and by then the descriptor may belong to another connection."""


class ClientSslContext(UnpatchedSslContext):
    """The context for outgoing connections. `CONNECTING_FD` contains the descriptor of each."""

    sslobject_class = ClientSslObject
    check_certificate: Callable[[ssl.SSLObject], None]
    """Raises OSError if a server's certificate is valid, but not allowed."""

    def wrap_bio(self, incoming: Any, outgoing: Any, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        ssl_object = super().wrap_bio(incoming, outgoing, *args, **kwargs)
        assert isinstance(ssl_object, ClientSslObject)
        ssl_object.send_alert = partial(send_alert, CONNECTING_FD.get())
        ssl_object.outgoing, ssl_object.check_certificate = outgoing, self.check_certificate
        return ssl_object


def send_alert(fd: int, alert: bytes) -> None:
    """Write the alert to the socket immediately, bypassing the event loop. -1 means an unknown
    socket."""
    if os.name == "nt":  # sockets are not files there, so the number could be that of any file
        return
    # The other side may have disconnected, or may not read.
    with suppress(OSError):
        os.write(fd, alert)
