"""Reads free space and the expiry of certificates from disk. A disk can hang, and that is when this
information is most needed, so requests do not wait for it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.common.config import ServerConfig
from kvorum.common.config.tls import client_rules, peer_dialing_rules, peer_rules
from kvorum.common.net.tls.files import fingerprint
from kvorum.common.pb import insightpb as pb

if TYPE_CHECKING:
    from cryptography import x509

PATIENCE: Final = 0.3
"""Seconds to wait for the disk. After that, the last known values are used."""


class DiskSpace(NamedTuple):
    """Free and total space in bytes, without the part that is reserved for root."""

    free: int
    size: int


class DiskFacts:
    """The latest values. If the log is on a separate disk, ``space`` is for the fuller disk."""

    def __init__(self, config: ServerConfig) -> None:
        self.space: DiskSpace | None = None
        self.certificates: list[pb.Certificate] = []
        self._config = config
        self._looking: asyncio.Future[None] | None = None
        self._read: dict[tuple[str, str], tuple[tuple[int, ...], pb.Certificate | None]] = {}

    @property
    def lacks_certificates(self) -> bool:
        """Whether the member uses certificate files that have not been read yet, or are invalid."""
        return len(self.certificates) < len(list(_files(self._config)))

    async def look(self) -> None:
        """Update the values, if the disk responds in time."""
        # `wait_for` would cancel the update. This way it continues, and the next request has its
        # result.
        await asyncio.wait((self.begin(),), timeout=PATIENCE)

    def begin(self) -> asyncio.Future[None]:
        """Start to update the values in a thread."""
        # If a disk hangs, the thread is blocked. Further requests must not block more threads.
        if self._looking is None or self._looking.done():
            self._looking = asyncio.ensure_future(asyncio.to_thread(self._look))
        return self._looking

    def _look(self) -> None:
        folders = filter(None, (self._config.data_dir, self._config.wal_dir))
        found = [space for folder in folders if (space := _space(folder)) is not None]
        # `free` is the first field, by which these are compared.
        self.space = min(found, default=None)
        certificates = (self._certificate(use, file) for use, file in _files(self._config))
        self.certificates = [one for one in certificates if one is not None]

    def _certificate(self, use: str, file: str) -> pb.Certificate | None:
        """Return a file's certificate. The file is read only if it has changed."""
        present = fingerprint(file)
        before, certificate = self._read.get((use, file), ((), None))
        if present != before:
            certificate = _read_certificate(use, file)
            if certificate is not None:
                certificate.renews = _is_renewed(file, self._config.data_dir)
            self._read[use, file] = present, certificate
        return certificate


def _is_renewed(file: str, data_dir: str) -> bool:
    """Whether this is the certificate that a member of ``kvorum up`` or ``embed.join`` issues for
    itself. The paths are those of `kvorum.commands.up.home.Home`."""
    tls = os.path.join(os.path.dirname(os.path.abspath(data_dir)), "tls")
    is_own = os.path.abspath(file) == os.path.join(tls, "member.pem")
    return is_own and os.path.exists(os.path.join(tls, "authority.key"))


def _space(folder: str) -> DiskSpace | None:
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    return DiskSpace(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)


def _files(config: ServerConfig) -> Iterator[tuple[str, str]]:
    """Yield the certificate files in use, each with its purpose."""
    peers = peer_rules(config)
    for use, rules in (("server", client_rules(config)), ("peer", peers)):
        if rules is not None:
            yield use, rules.cert_file
            if rules.ca_file:
                yield f"{use} CA", rules.ca_file
    dialing = peer_dialing_rules(config)
    if dialing is not None and peers is not None and dialing.cert_file != peers.cert_file:
        yield "client", dialing.cert_file


def _read_certificate(use: str, file: str) -> pb.Certificate | None:
    """Return a file's certificate, or None if it is invalid. The member then keeps using the
    previous one, and logs a warning."""
    # Imported here, in a thread, because it would block the event loop for too long.
    from cryptography import x509

    try:
        with open(file, "rb") as opened:
            found = x509.load_pem_x509_certificates(opened.read())
    except (OSError, ValueError):
        return None
    # A certificate is only valid as long as all certificates in its chain, so the first to expire
    # counts. A CA file can contain old certificates next to a new one, so the last to expire
    # counts.
    choose = max if use.endswith(" CA") else min
    ends, name = choose((one.not_valid_after_utc.timestamp(), _name(one)) for one in found)
    return pb.Certificate(use=use, file=file, name=name, ends=round(ends * 1000))


def _name(certificate: x509.Certificate) -> str:
    """Return the common name, or the whole subject if there is none."""
    from cryptography.x509.oid import NameOID

    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else certificate.subject.rfc4514_string()
