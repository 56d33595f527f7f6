"""Tests for archives whose storage is slow, unreachable or otherwise faulty."""

from __future__ import annotations

import asyncio
import os
import random
import resource
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import obstore
import pytest

from harness.certificates import CertificateAuthority
from harness.fake_s3 import FakeS3, Request, run_fake_s3
from harness.free_ports import free_port
from harness.s3_server import ProxiedS3Bucket
from kvorum._operations.backup import archive as archive_module
from kvorum._operations.backup import object_store
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import ArchiveAccessError, BackupError
from kvorum._operations.backup.listing import list_backups
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
    parse_object_name,
)
from kvorum._operations.backup.signing import NO_KEY

URL = "s3://bucket/prod"
BACKUP = BackupObject(1, generate_timeline_name(5), BackupObjectKind.FULL, 7, 5)

pytestmark = pytest.mark.realtime


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeS3]:
    with run_fake_s3() as server:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAEXAMPLE")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "the-secret")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://127.0.0.1:{free_port()}")
        monkeypatch.setattr(archive_module, "_RETRY_DELAYS_SECONDS", (0.0,))
        monkeypatch.setattr(object_store, "_RETRY_CONFIG", {"max_retries": 0})
        yield server


def save(archive: Archive, directory: Path, size: int = 9) -> BackupObject:
    (directory / "source").write_bytes(random.randbytes(size))
    return asyncio.run(archive.upload_and_verify(BACKUP, directory / "source"))


def get_listing_error() -> str:
    with pytest.raises(BackupError) as raised:
        asyncio.run(Archive(URL).list_cluster_ids())
    return str(raised.value)


def test_unreadable_backup_is_uploaded_only_once(s3: FakeS3, tmp_path: Path) -> None:
    archive = Archive(URL)
    s3.intercept = lambda request: request.command == "GET" and request.refuse(403, "Denied")
    for _ in range(2):
        with pytest.raises(ArchiveAccessError, match=r"cannot be read: Denied$"):
            save(archive, tmp_path)
    assert len(s3.objects) == 1


@pytest.mark.parametrize("size", [9, 6 << 20])
@pytest.mark.parametrize("has_locks", [True, False])
def test_checksum_is_sent_only_if_required(
    s3: FakeS3, tmp_path: Path, has_locks: bool, size: int
) -> None:
    message = "Content-MD5 OR x-amz-checksum- HTTP header is required" if has_locks else "No"
    s3.intercept = lambda request: (
        request.command == "PUT"
        and request.has_checksum != has_locks
        and request.refuse(400, message)
    )
    archive = Archive(URL)
    asyncio.run(archive.delete([save(archive, tmp_path, size).name]))
    assert not s3.objects


@pytest.mark.slow
def test_slow_transfers_do_not_time_out(
    s3: FakeS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each direction takes three times as long as the timeout, with a single request."""
    monkeypatch.setattr(object_store, "STALL_SECONDS", 3)
    s3.bytes_per_second = 300_000
    assert save(Archive(URL), tmp_path, 2_700_000).size == s3.received_bytes


@pytest.mark.parametrize(("method", "size"), [("PUT", 9), ("PUT", 12 << 20), ("GET", 9)])
def test_hanging_transfer_times_out(
    s3: FakeS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, size: int
) -> None:
    monkeypatch.setattr(object_store, "STALL_SECONDS", 0.5)
    s3.intercept = lambda request: request.command == method and request.hang()
    with pytest.raises(ArchiveAccessError, match="timed out"):
        save(Archive(URL), tmp_path, size)


def test_broken_download_continues(s3: FakeS3, tmp_path: Path) -> None:
    def break_connection(request: Request) -> bool:
        if request.command == "GET":
            write, limit = request.wfile.write, [200_000]

            def write_some(data: bytes) -> int:
                limit[0] -= len(data)
                if limit[0] < 0:
                    raise ConnectionError
                return write(data)

            request.wfile.write = write_some
        return False

    s3.intercept = break_connection
    save(Archive(URL), tmp_path, 1 << 20)


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"AWS_ALLOW_HTTP": "false"}, "plain HTTP. Use https://, or set AWS_ALLOW_HTTP=true"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "cannot be listed: Connection refused"),
        ({"AWS_ENDPOINT_URL": "localhost:9000"}, "such as https://store.example.com:9000"),
        ({"AWS_ENDPOINT_URL": ""}, "such as https://store.example.com:9000"),
        ({"AWS_ACCESS_KEY_ID": "key\n"}, "another special character. Remove it"),
        ({"AWS_ENDPOINT_URL": "http://10.0.0.256"}, "such as https://store.example.com:9000"),
        ({"AWS_ENDPOINT_URL": "http://store:90000"}, "such as https://store.example.com:9000"),
        ({"AWS_REGION": '"eu-west-1"'}, """such as eu-west-1, and not '"eu-west-1"'"""),
        ({"AWS_CA_BUNDLE": "/none"}, "cannot read /none: No such file or directory"),
        ({"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}, "~/.aws are not read"),
    ],
)
def test_wrong_setting_is_explained(
    s3: FakeS3, monkeypatch: pytest.MonkeyPatch, settings: dict[str, str | None], error: str
) -> None:
    """A message must also stay the same, because only changes are logged."""
    for name, value in settings.items():
        if value is None:
            monkeypatch.delenv(name)
        else:
            monkeypatch.setenv(name, value)
    assert get_listing_error().endswith(error)
    assert get_listing_error() == get_listing_error()


def test_settings_of_other_programs_are_left_alone(
    s3: FakeS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_USE_FIPS_ENDPOINT", "false")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN", "Basic abcd")
    save(Archive(URL), tmp_path)


def test_one_error_about_a_checksum_changes_nothing(s3: FakeS3, tmp_path: Path) -> None:
    archive = Archive(URL)
    s3.intercept = lambda request: request.refuse(400, "The checksum does not match")
    with pytest.raises(ArchiveAccessError):
        save(archive, tmp_path)
    s3.intercept = lambda request: request.has_checksum and request.refuse(501, "Unsupported")
    save(archive, tmp_path)


def test_refusals_are_explained(s3: FakeS3) -> None:
    s3.intercept = lambda request: request.refuse(403, "The key AKIAEXAMPLE is unknown")
    assert get_listing_error().endswith(": The key (hidden) is unknown")
    s3.intercept = lambda request: request.refuse(301, "Use another endpoint")
    assert "Set AWS_REGION" in get_listing_error()


ODD_ENDS = ["/", "//x", "/./x", "/../x", "/..", "/Icon\r", "/z\x01", "/\x00", "\x1b", "/<&>", "/é"]


async def list_names(archive: Archive, after: str) -> list[tuple[str, int]]:
    pages = [page async for page in archive.list_object_pages(f"{1:016x}", after)]
    return [(one.name, one.size) for page in pages for one in page if parse_object_name(one.name)]


@pytest.mark.parametrize("root", ["prod/", ""])
def test_odd_keys_neither_fail_a_listing_nor_hide_backups(s3: FakeS3, seed: int, root: str) -> None:
    rng = random.Random(seed)
    names = sorted(BACKUP._replace(last=last).with_new_name().name for last in range(12))
    s3.objects = {f"/bucket/{root}{name}": b"data" for name in [*names, f"{2:016x}/x"]}
    archive, s3.page_size = Archive(f"s3://bucket/{root}"), rng.randint(8, 30)
    for ends in (["/"], ODD_ENDS):  # the library itself accepts the first
        for end in ends:
            parts = (root + rng.choice(names)).split("/")
            for depth in range(1, len(parts) + 1):
                s3.objects[f"/bucket/{'/'.join(parts[:depth])}{end}"] = b""
        skipped = rng.randrange(4)
        listed = asyncio.run(list_names(archive, names[skipped - 1] if skipped else ""))
        assert listed == [(name, 4) for name in names[skipped:]]
        assert asyncio.run(archive.list_cluster_ids()) == [1, 2]


@pytest.mark.slow
def test_real_server_accepts_the_signature_of_a_listing(
    s3_bucket: ProxiedS3Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject_page(*_: object, **__: object) -> None:
        raise ValueError("contained empty path segment")

    archive = Archive(s3_bucket.url)
    first, second = sorted(save(archive, tmp_path).name for _ in range(2))
    monkeypatch.setattr("obstore.list", reject_page)
    monkeypatch.setattr("obstore.list_with_delimiter_async", reject_page)
    assert asyncio.run(archive.list_cluster_ids()) == [1]
    assert asyncio.run(list_names(archive, first)) == [(second, 9)]


def test_failure_behind_an_odd_key_is_not_an_empty_listing(s3: FakeS3) -> None:
    s3.objects["/bucket/prod//notes"] = b""
    for status, error in ((403, "Forbidden"), (200, "not a listing")):
        s3.intercept = lambda request, status=status: (
            "X-Amz-Signature" in request.path and request.refuse(status, "No")
        )
        assert get_listing_error().endswith(error)


def test_odd_key_in_another_kind_of_store_is_named(
    s3: FakeS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOOGLE_BASE_URL", f"http://127.0.0.1:{s3.server_port}")
    monkeypatch.setenv("GOOGLE_ALLOW_HTTP", "true")
    monkeypatch.setenv("GOOGLE_BEARER_TOKEN", "token")
    monkeypatch.setenv("GCE_METADATA_HOST", f"127.0.0.1:{s3.server_port}")
    monkeypatch.setenv("GCE_METADATA_IP", f"127.0.0.1:{s3.server_port}")
    s3.objects["/bucket/prod/Icon\r"] = b""
    with pytest.raises(ArchiveAccessError, match=r"'prod/Icon\\r' has a name .* delete it$"):
        asyncio.run(Archive("gs://bucket/prod").list_cluster_ids())


def test_private_ca(s3: FakeS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{s3.server_port}")
    assert "does not use TLS" in get_listing_error()
    authority, context = CertificateAuthority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("store", hosts=["127.0.0.1"])[:2])
    with run_fake_s3(context) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        assert "unknown CA. Set AWS_CA_BUNDLE" in get_listing_error()
        monkeypatch.setenv("AWS_CA_BUNDLE", authority.ca_file)
        save(Archive(URL), tmp_path)
        server.objects["/bucket/prod//notes"] = b""
        assert asyncio.run(Archive(URL).list_cluster_ids()) == [1]
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://localhost:{server.server_port}")
        assert "not valid: NotValidForName." in get_listing_error()


def test_file_is_synced_before_it_gets_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = list[Path]()
    monkeypatch.setattr(
        os, "fsync", lambda fd: synced.append(Path(f"/proc/self/fd/{fd}").readlink())
    )
    archive = Archive(f"file://{tmp_path}/archive", create=True)
    path = tmp_path / "archive" / save(archive, tmp_path).name
    *_, file, directory = synced
    assert (file.parent.name, directory) == ("tmp", path.parent)
    assert set(path.parents) - set(tmp_path.parents) < set(synced)
    file.touch()  # as a crash leaves it
    monkeypatch.setattr(time, "time", lambda: file.parent.stat().st_mtime + 2 * 86400)
    save(archive, tmp_path)
    assert not file.exists()


def test_large_file_is_read_with_few_thread_switches(tmp_path: Path) -> None:
    archive = Archive(f"file://{tmp_path}/archive", create=True)
    backup = save(archive, tmp_path, 8_500_000)
    switches = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    asyncio.run(archive.download(backup, tmp_path / "copy"))
    assert resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - switches < 1000
    assert (tmp_path / "copy").read_bytes() == (tmp_path / "source").read_bytes()


def test_reading_a_file_continues_after_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts, get_range = [], obstore.get_range_async

    def fail_every_other_time(*args, start, end):
        starts.append(start >> 20)
        if len(starts) % 2 == 0:
            raise OSError("stale file handle")
        return get_range(*args, start=start, end=end)

    archive = Archive(f"file://{tmp_path}/archive", create=True)
    backup = save(archive, tmp_path, 2_500_000)
    monkeypatch.setattr(archive_module, "_RETRY_DELAYS_SECONDS", (0.0,))
    monkeypatch.setattr(obstore, "get_range_async", fail_every_other_time)
    asyncio.run(archive.verify(backup))
    assert starts == [0, 1, 1, 2, 2]


def test_listing_ignores_special_files_and_invalid_names(tmp_path: Path) -> None:
    """An attacker who can add files to an archive cannot prevent it from being listed."""
    archive, source = Archive(f"file://{tmp_path}/archive", create=True), tmp_path / "source"
    source.write_bytes(b"data")
    backup = BackupObject(1, generate_timeline_name(5), BackupObjectKind.FULL, 7, 5)
    saved = asyncio.run(archive.upload_and_verify(backup, source))
    backup_dir = (tmp_path / "archive" / saved.name).parent
    for directory in (
        backup_dir,
        backup_dir.parent,
        backup_dir.parent.parent,
        tmp_path / "archive",
    ):
        (directory / "loop").symlink_to("loop")
        (directory / "up").symlink_to("..")
        (directory / "line\n").touch()
        (directory / os.fsdecode(b"\xfe")).touch()
        (directory / os.fsdecode(b"\xff")).mkdir()
        os.mkfifo(directory / f"{saved.last}")
    deep = backup_dir
    for _ in range(50):
        deep /= "deep"
    deep.mkdir(parents=True)
    assert asyncio.run(archive.list_cluster_ids()) == [1]
    assert asyncio.run(list_backups(archive, 1, {NO_KEY})).trusted == [saved]
