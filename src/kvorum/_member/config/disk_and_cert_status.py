"""Reads free space and the expiry of certificates from disk. A disk can hang, and that is when this
information is most needed, so requests do not wait for it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._member.config import ServerConfig
from kvorum._member.config.tls_policies import (
    build_client_tls_policy,
    build_peer_dial_tls_policy,
    build_peer_tls_policy,
)
from kvorum._wire.net.tls.certificate_files import stat_fingerprint
from kvorum._wire.pb import insightpb as pb

if TYPE_CHECKING:
    from cryptography import x509

DISK_TIMEOUT_SECONDS: Final = 0.3
"""Seconds to wait for the disk. After that, the last known values are used."""


class DiskSpace(NamedTuple):
    """Free and total space in bytes, without the part that is reserved for root."""

    free: int
    size: int


class DiskAndCertStatus:
    """Cached disk space and certificate details."""

    def __init__(self, config: ServerConfig) -> None:
        self.data_space: DiskSpace | None = None
        self.wal_space: DiskSpace | None = None
        """None unless ``--wal-dir`` is on a different disk than the data directory."""
        self.certificates: list[pb.Certificate] = []
        self._config = config
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._refresh_future: asyncio.Future[None] | None = None
        self._cert_cache: dict[tuple[str, str], tuple[tuple[int, ...], pb.Certificate | None]] = {}

    @property
    def has_unread_certificates(self) -> bool:
        """Whether the member uses certificate files that have not been read yet, or are invalid."""
        return len(self.certificates) < len(list(_iter_certificate_files(self._config)))

    async def refresh(self) -> None:
        """Update the values, if the disk responds in time."""
        # `wait_for` would cancel the update. This way it continues, and the next
        # request has its result.
        await asyncio.wait((self.start_refresh(),), timeout=DISK_TIMEOUT_SECONDS)

    def start_refresh(self) -> asyncio.Future[None]:
        """Start to update the values in a thread."""
        # If a disk hangs, the thread is blocked. Further requests must not block more threads.
        if self._refresh_future is None or self._refresh_future.done():
            self._refresh_future = self._tasks.spawn(asyncio.to_thread(self._refresh_blocking))
        return self._refresh_future

    def _refresh_blocking(self) -> None:
        data_dir, wal_dir = self._config.data_dir, self._config.wal_dir
        self.data_space = _get_disk_space(data_dir)
        has_wal_disk = wal_dir and not _is_same_disk(wal_dir, data_dir)
        self.wal_space = _get_disk_space(wal_dir) if has_wal_disk else None
        certificates = (
            self._get_cached_certificate(purpose, path)
            for purpose, path in _iter_certificate_files(self._config)
        )
        self.certificates = [cert for cert in certificates if cert is not None]

    def _get_cached_certificate(self, purpose: str, path: str) -> pb.Certificate | None:
        """Return a file's certificate. The file is read only if it has changed."""
        current = stat_fingerprint(path)
        cached, certificate = self._cert_cache.get((purpose, path), ((), None))
        if current != cached:
            certificate = _read_certificate(purpose, path)
            if certificate is not None:
                certificate.renews = _is_auto_renewed_cert(path, self._config.data_dir)
            self._cert_cache[purpose, path] = current, certificate
        return certificate


def _is_auto_renewed_cert(path: str, data_dir: str) -> bool:
    """Whether this is the certificate that a member of ``kvorum up`` or ``embed.join`` issues for
    itself. The paths are those of `kvorum._hosting.provisioning.member_dir.MemberDir`."""
    tls_dir = os.path.join(os.path.dirname(os.path.abspath(data_dir)), "tls")
    is_member_cert = os.path.abspath(path) == os.path.join(tls_dir, "member.pem")
    return is_member_cert and os.path.exists(os.path.join(tls_dir, "authority.key"))


def _is_same_disk(path: str, other: str) -> bool:
    try:
        return os.stat(path).st_dev == os.stat(other).st_dev
    except OSError:
        return False


def _get_disk_space(directory: str) -> DiskSpace | None:
    try:
        stats = os.statvfs(directory)
    except OSError:
        return None
    return DiskSpace(stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize)


def _iter_certificate_files(config: ServerConfig) -> Iterator[tuple[str, str]]:
    """Yield the certificate files in use, each with its purpose."""
    peer_policy = build_peer_tls_policy(config)
    for purpose, policy in (("server", build_client_tls_policy(config)), ("peer", peer_policy)):
        if policy is not None:
            yield purpose, policy.cert_file
            if policy.ca_file:
                yield f"{purpose} CA", policy.ca_file
    dial_policy = build_peer_dial_tls_policy(config)
    if (
        dial_policy is not None
        and peer_policy is not None
        and dial_policy.cert_file != peer_policy.cert_file
    ):
        yield "client", dial_policy.cert_file


def _read_certificate(purpose: str, path: str) -> pb.Certificate | None:
    """Return a file's certificate, or None if it is invalid. The member then keeps using the
    previous one, and logs a warning."""
    # Imported here, in a thread, because it would block the event loop for too long.
    from cryptography import x509

    try:
        with open(path, "rb") as file:
            certificates = x509.load_pem_x509_certificates(file.read())
    except (OSError, ValueError):
        return None
    # A certificate is only valid as long as all certificates in its chain, so the first to expire
    # counts. A CA file can contain old certificates next to a new one, so the last to expire
    # counts.
    choose = max if purpose.endswith(" CA") else min
    expires_at, name = choose(
        (cert.not_valid_after_utc.timestamp(), _get_subject_name(cert)) for cert in certificates
    )
    return pb.Certificate(use=purpose, file=path, name=name, ends=round(expires_at * 1000))


def _get_subject_name(certificate: x509.Certificate) -> str:
    """Return the common name, or the whole subject if there is none."""
    from cryptography.x509.oid import NameOID

    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else certificate.subject.rfc4514_string()
