"""What a reader finds in the memory that a `RecordWriter` has written."""

import errno
import math
import mmap
import os
import socket
import sys
import time

import pytest
from google_crc32c import value as crc32c

from harness.random_seeds import make_rng
from kvorum._common import record_memory as layout
from kvorum._hosting.local_store.record_publisher import RecordWriter
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum.client.shared_records import SharedRecords
from kvorum.client.timeline import Timeline

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory"),
]

HEAD_BYTES = layout.CHECKSUM.size + layout.FIELDS.size


class Memory:
    """A writer and its reader."""

    def __init__(self, directory, greeting=None):
        self.writer, self.timeline = RecordWriter(), Timeline()
        self.writer.set_revision(5)
        self.writer.times[layout.VALID_UNTIL] = math.inf
        pipe, write_end = os.pipe()
        self.member_end = open(write_end, "wb")  # noqa: SIM115 - see `close`
        self.reader = SharedRecords(client_socket := str(directory / "kvorum.sock"))
        with socket.socket(socket.AF_UNIX) as listener:
            with shorten_socket_path(layout.get_memory_socket(client_socket)) as path:
                listener.bind(path)
            listener.listen()
            assert self.get(b"key") is None, "the first read only asks for the memory"
            with listener.accept()[0] as connection:
                greeting = greeting or layout.make_greeting()
                socket.send_fds(connection, [greeting], [self.writer.fd, pipe])
        os.close(pipe)

    def put(self, key, value):
        self.writer.publish(encode_key_value(key, 1, 1, 1, value, 0))

    def get(self, key):
        """Return the value, or None if it needs a request."""
        result = self.reader.read([key], self.timeline)
        return result and result[2][0].value

    def close(self):
        self.member_end.close()
        os.close(self.writer.fd)


@pytest.fixture
def memory(tmp_path):
    yield (memory := Memory(tmp_path))
    memory.close()


def make_key(key_hash, start=b"key"):
    """Return a key with this hash, by running the CRC backwards for four bytes."""
    state = key_hash ^ 0xFFFFFFFF
    for _ in range(32):
        state = (state ^ 0x82F63B78) << 1 | 1 if state >> 31 else state << 1
    key = start + (state ^ crc32c(start) ^ 0xFFFFFFFF).to_bytes(4, "little")
    assert crc32c(key) == key_hash
    return key


@pytest.mark.parametrize("key", [b"key", b"long" * 100])
@pytest.mark.parametrize(
    "fields",
    [
        {"create_revision": 2, "mod_revision": 4, "version": 3, "value": b"", "lease": 0},
        {
            "create_revision": 2**40,
            "mod_revision": 2**63 - 1,
            "version": 300,
            "value": b"0" * 200,
            "lease": -(2**63),
        },
    ],
)
def test_record_keeps_all_fields(memory, key, fields):
    memory.writer.publish(encode_key_value(key, *fields.values()))
    memory.writer.publish(encode_tombstone(key + b"?"))
    _, revision, (found, missing) = memory.reader.read([key, key + b"?"], memory.timeline)
    assert revision == memory.timeline.revision == 5
    assert {name: getattr(found, name) for name in fields} == fields
    assert not any(getattr(missing, name) for name in fields)


def test_withdrawn_records_are_not_served(memory):
    for key in (b"a", b"b"):
        memory.put(key, key)
    memory.writer.withdraw(b"a")
    assert (memory.get(b"a"), memory.get(b"b")) == (None, b"b")
    assert memory.reader.read([b"b", b"a"], memory.timeline) is None
    memory.writer.withdraw_all()
    memory.put(b"a", b"new")
    assert (memory.get(b"a"), memory.get(b"b")) == (b"new", None)


def test_ring_keeps_exactly_the_newest_records(memory):
    rng, records, end = make_rng(), [], 0
    block = rng.randbytes(layout.MAX_RECORD_BYTES)
    while end < 2.2 * layout.RING_BYTES:
        key = b"%05d" % len(records)
        largest = layout.MAX_RECORD_BYTES - HEAD_BYTES - len(key)
        size = rng.choice((1, rng.randrange(1, largest), largest))
        memory.put(key, block[-size:])
        records.append((key, end, size))
        end += HEAD_BYTES + len(key) + size
        lost = sum(start < end - layout.RING_BYTES for _, start, _ in records)
        assert not lost or memory.get(records[lost - 1][0]) is None
        for key, _, size in (records[lost], records[-1]):
            assert memory.get(key) == block[-size:]
    assert os.fstat(memory.writer.fd).st_size == layout.MEMORY_BYTES


def test_too_large_record_is_not_published(memory):
    memory.put(b"key", bytes(layout.MAX_RECORD_BYTES))
    assert memory.get(b"key") is None


def test_memory_grows_only_with_use(memory):
    def count_bytes():
        return os.fstat(memory.writer.fd).st_blocks * 512

    assert (empty := count_bytes()) < layout.RING_START + (4 << 20)  # pages can be huge
    for number in range(8):
        memory.put(b"%d" % number, bytes(1 << 20))
    assert 4 << 20 < count_bytes() - empty < 12 << 20


def test_record_without_memory_is_not_published(memory, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOMEM, "no memory")

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", fail)
        memory.put(b"key", bytes(1 << 20))
    assert memory.get(b"key") is None
    memory.put(b"key", bytes(1 << 20))
    assert memory.get(b"key") == bytes(1 << 20)


@pytest.mark.parametrize("key_hash", [0, 12345, 0xFFFFFFFF])
@pytest.mark.parametrize("other_start", [b"two", b"longer"])
def test_keys_with_one_hash_are_not_confused(memory, key_hash, other_start):
    first, second = make_key(key_hash, b"one"), make_key(key_hash, other_start)
    memory.put(first, b"first")
    assert (memory.get(first), memory.get(second)) == (b"first", None)
    memory.put(second, b"second")
    assert (memory.get(first), memory.get(second)) == (None, b"second")


@pytest.mark.parametrize("slot", [0, layout.SLOT_MASK])
def test_full_slots_lose_their_oldest_record(memory, slot):
    hashes = [slot + number * (layout.SLOT_MASK + 1) for number in range(20)]
    keys = list(map(make_key, hashes))
    for key in keys:
        memory.put(key, key)
    kept = keys[-layout.SLOTS_PER_KEY :]
    assert [key for key in keys if memory.get(key) == key] == kept
    for key in keys:
        memory.writer.withdraw(key)
    assert not any(map(memory.get, keys))


def test_torn_record_is_not_served(memory):
    memory.put(b"key", b"value")
    position = memory.writer.positions[memory.writer.find_slot(crc32c(b"key"))]
    start = layout.RING_START + position
    for offset in range(start, start + HEAD_BYTES + len(b"keyvalue")):
        memory.writer.memory[offset] ^= 1
        assert memory.get(b"key") is None
        memory.writer.memory[offset] ^= 1
    assert memory.get(b"key") == b"value"


def test_large_record_that_is_overwritten_during_its_copy_is_not_served(memory):
    """Its checksum may not cover the value, so the reader has to look at the floor again."""

    def overwrite(keys):
        yield from keys
        for number in range(layout.RING_BYTES // len(value) + 1):
            memory.put(b"%d" % number, value)

    memory.put(b"key", value := bytes(1 << 20))
    assert memory.get(b"key") == value
    assert memory.reader.read(overwrite([b"key"]), memory.timeline) is None


def test_slot_that_is_ahead_of_its_record_is_not_served(memory):
    """On ARM, a reader may see the new position while an old record of the key is still there."""
    memory.put(b"key", b"old")
    memory.writer.positions[memory.writer.find_slot(crc32c(b"key"))] += layout.RING_BYTES
    assert memory.get(b"key") is None


def test_transaction_between_two_keys_is_not_seen_in_part(memory):
    def interrupt(keys):
        yield keys[0]
        for key in keys:
            memory.writer.withdraw(key)
        memory.writer.set_revision(6)
        for key in keys:
            memory.put(key, b"new")
        yield keys[1]

    memory.put(b"a", b"old")
    memory.put(b"b", b"old")
    result = memory.reader.read(interrupt([b"a", b"b"]), memory.timeline)
    assert result is None or [record.value for record in result[2]] == [b"new", b"new"]


def test_new_deadline_does_not_cover_a_record_from_before_it(memory, monkeypatch):
    def expire_and_extend(_):
        memory.writer.withdraw(b"key")
        memory.writer.times[layout.VALID_UNTIL] = math.inf
        return 1.0

    memory.put(b"key", b"expired")
    memory.writer.times[layout.VALID_UNTIL] = 0.0
    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", expire_and_extend)
        assert memory.get(b"key") is None


def test_reader_cannot_write_or_resize(memory):
    fd = memory.writer.fd
    for change in (
        lambda: os.pwrite(fd, b"x", 0),
        lambda: mmap.mmap(fd, layout.MEMORY_BYTES),
        lambda: os.ftruncate(fd, 0),
        lambda: os.ftruncate(fd, layout.MEMORY_BYTES + 1),
    ):
        with pytest.raises(PermissionError):
            change()


def test_nothing_is_served_after_the_deadline(memory):
    memory.put(b"key", b"value")
    for deadline, value in ((0.0, None), (math.inf, b"value")):
        memory.writer.times[layout.VALID_UNTIL] = deadline
        assert memory.get(b"key") == value


def test_nothing_is_served_after_the_member_has_ended(memory):
    memory.put(b"key", b"value")
    assert memory.get(b"key") == b"value"
    memory.member_end.close()
    assert memory.get(b"key") is None


def test_revision_that_has_gone_back_needs_a_request(memory):
    memory.put(b"key", b"value")
    memory.timeline.record(6)
    assert memory.get(b"key") is None


def test_memory_with_another_layout_is_not_used(tmp_path):
    memory = Memory(tmp_path, greeting=b"0 ")
    memory.put(b"key", b"value")
    assert memory.get(b"key") is None
    memory.close()
