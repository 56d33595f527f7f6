"""Request sources, which fill in pre-encoded request templates.

A source produces a request in well under a microsecond, because protobuf and HPACK encoding only
happen during setup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import count, cycle
from random import Random
from typing import Final, Protocol

from bench.loadgen import grpc_client
from bench.loadgen.http2_frames import RequestHeaderBlocks, build_request_template
from bench.loadgen.socket_loop import LoadError
from kvorum._wire.pb import etcdserverpb as pb

BULK_PUTS_PER_TXN: Final = 50
"""The number of 256-byte puts per transaction, chosen so that the transaction fits in a 16,384-byte
frame."""

RequestEncoder = Callable[[int], bytes]
"""Takes a stream ID and returns the complete encoded request for that stream."""

KEY_DIGITS: Final = 12
PLACEHOLDER: Final = b"0" * KEY_DIGITS
"""Marks the position in a template where the key's number is inserted."""

VALUE: Final = bytes(Random(1).choices(range(32, 127), k=256))
"""A value of 256 pseudorandom printable bytes."""


class RequestSource(Protocol):
    """Produces the requests for one workload.

    ``max_request_size`` and ``min_response_size`` are measured in bytes of DATA payload.
    ``min_response_size`` applies only to successful responses.
    """

    max_request_size: int
    min_response_size: int

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        """Return one harmless request for each method, as a (path, message) pair. These requests
        are sent first on every connection, to fill the server's HPACK table."""
        ...

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        """Return the request encoder for a connection whose next stream ID is ``first_stream``."""
        ...

    def check_response(self, stream: int, message: bytes) -> None:
        """Validate a response. Raises LoadError if it is wrong."""
        ...


class TemplateRequestSource:
    """Produces requests by replacing `PLACEHOLDER` in a message with each of ``key_numbers``."""

    def __init__(
        self,
        path: str,
        message: bytes,
        key_numbers: Iterator[bytes],
        *,
        priming_message: bytes,
        check: Callable[[bytes], None],
        min_response_size: int = 5,
    ) -> None:
        if message.count(PLACEHOLDER) != 1:
            raise ValueError("the message must have exactly one placeholder")
        self.path = path
        self.max_request_size = len(message) + 5
        self.min_response_size = min_response_size
        self._before, self._after = message.split(PLACEHOLDER)
        self._key_numbers = key_numbers
        self._priming_message = priming_message
        self._check = check

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        return [(self.path, self._priming_message)]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        lead, middle, body = build_request_template(
            blocks.subsequent[self.path], self.max_request_size - 5
        )
        body += self._before
        after = self._after
        next_number = self._key_numbers.__next__

        def encode_request(stream: int) -> bytes:
            stream_id = stream.to_bytes(4, "big")
            return b"".join((lead, stream_id, middle, stream_id, body, next_number(), after))

        return encode_request

    def check_response(self, stream: int, message: bytes) -> None:
        self._check(message)


class ConstantRequestSource:
    """Produces the same request every time."""

    def __init__(
        self,
        path: str,
        message: bytes,
        *,
        check: Callable[[bytes], None],
        min_response_size: int = 5,
    ) -> None:
        self.path = path
        self.max_request_size = len(message) + 5
        self.min_response_size = min_response_size
        self._message = message
        self._check = check

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        return [(self.path, self._message)]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        lead, middle, body = build_request_template(
            blocks.subsequent[self.path], self.max_request_size - 5
        )
        body += self._message

        def encode_request(stream: int) -> bytes:
            stream_id = stream.to_bytes(4, "big")
            return b"".join((lead, stream_id, middle, stream_id, body))

        return encode_request

    def check_response(self, stream: int, message: bytes) -> None:
        self._check(message)


class MixedReadWriteSource:
    """Produces a mix of reads and writes. On each connection, one out of every ``period`` requests
    is a write.

    ``write_count`` is the number of writes produced so far.
    """

    def __init__(self, reads: RequestSource, writes: RequestSource, period: int) -> None:
        self._reads = reads
        self._writes = writes
        self._cycle = 2 * period
        self.write_count = 0
        self.max_request_size = max(reads.max_request_size, writes.max_request_size)
        self.min_response_size = min(reads.min_response_size, writes.min_response_size)

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        return [*self._reads.get_priming_requests(), *self._writes.get_priming_requests()]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        read = self._reads.create_encoder(channel_index, blocks, first_stream)
        write = self._writes.create_encoder(channel_index, blocks, first_stream)
        cycle, last = self._cycle, self._cycle - 1

        def encode_request(stream: int) -> bytes:
            if stream % cycle != last:
                return read(stream)
            self.write_count += 1
            return write(stream)

        return encode_request

    def is_write(self, stream: int) -> bool:
        return stream % self._cycle == self._cycle - 1

    def check_response(self, stream: int, message: bytes) -> None:
        source = self._writes if self.is_write(stream) else self._reads
        source.check_response(stream, message)


class BulkPutSource:
    """Produces transactions that each write ``puts`` new keys. A transaction must fit in one
    frame."""

    def __init__(
        self, prefix: bytes, value: bytes, puts: int = BULK_PUTS_PER_TXN, *, lease: int = 0
    ) -> None:
        put = pb.PutRequest(key=prefix + PLACEHOLDER, value=value, lease=lease)
        self._puts = puts
        self._message = pb.TxnRequest(
            success=[pb.RequestOp(request_put=put)] * puts
        ).SerializeToString()
        self._next_key = 0
        self.max_request_size = len(self._message) + 5
        self.min_response_size = 5

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        return [(grpc_client.TXN, b"")]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        lead, middle, body = build_request_template(
            blocks.subsequent[grpc_client.TXN], self.max_request_size - 5
        )
        template = self._message.replace(b"%", b"%%").replace(PLACEHOLDER, b"%012d")

        def encode_request(stream: int) -> bytes:
            stream_id = stream.to_bytes(4, "big")
            start = self._next_key
            self._next_key = start + self._puts
            message = template % tuple(range(start, self._next_key))
            return b"".join((lead, stream_id, middle, stream_id, body, message))

        return encode_request

    def check_response(self, stream: int, message: bytes) -> None:
        if len(pb.TxnResponse.FromString(message).responses) != self._puts:
            raise LoadError(f"a transaction of {self._puts} puts has the wrong response count")


class CompareAndSwapSource:
    """Produces transactions that put a key if it has the expected version.

    Each connection cycles through many more keys than it has requests in flight. A key's previous
    swap is therefore complete before the next one is sent, so every swap must succeed.
    """

    def __init__(self, prefix: bytes, value: bytes, *, keys: int = 200) -> None:
        self._prefix = prefix
        self._value = value
        self._keys = keys
        self.max_request_size = (
            len(b"".join(_build_cas_template(*self._encode_compare_and_put(0, 0), 6))) + 11
        )
        self.min_response_size = 5

    def _encode_compare_and_put(self, channel_index: int, key: int) -> tuple[bytes, bytes]:
        name = self._prefix + b"%04d/%06d" % (channel_index, key)
        compare = pb.Compare(key=name, target=pb.Compare.VERSION, result=pb.Compare.EQUAL)
        put = pb.RequestOp(request_put=pb.PutRequest(key=name, value=self._value))
        return compare.SerializeToString(), pb.TxnRequest(success=[put]).SerializeToString()

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        before, after = _build_cas_template(*self._encode_compare_and_put(9999, 0), 6)
        return [(grpc_client.TXN, before + _encode_varint(2**40) + after)]

    def create_encoder(
        self, channel_index: int, blocks: RequestHeaderBlocks, first_stream: int
    ) -> RequestEncoder:
        block = blocks.subsequent[grpc_client.TXN]
        keys = self._keys
        parts = [self._encode_compare_and_put(channel_index, key) for key in range(keys)]
        templates: dict[tuple[int, int], tuple[bytes, bytes, bytes, bytes]] = {}

        def encode_request(stream: int) -> bytes:
            version, key = divmod(stream - first_stream >> 1, keys)
            varint = _encode_varint(version)
            template = templates.get((key, len(varint)))
            if template is None:
                before, after = _build_cas_template(*parts[key], len(varint))
                size = len(before) + len(varint) + len(after)
                lead, middle, body = build_request_template(block, size)
                template = (lead, middle, body + before, after)
                templates[key, len(varint)] = template
            lead, middle, body, tail = template
            stream_id = stream.to_bytes(4, "big")
            return b"".join((lead, stream_id, middle, stream_id, body, varint, tail))

        return encode_request

    def check_response(self, stream: int, message: bytes) -> None:
        if not pb.TxnResponse.FromString(message).succeeded:
            raise LoadError("a compare-and-swap failed unexpectedly")


def _encode_varint(value: int) -> bytes:
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def _build_cas_template(compare: bytes, success: bytes, version_size: int) -> tuple[bytes, bytes]:
    """Return an encoded TxnRequest, split in two at the point where the key's expected version
    belongs. The caller inserts the version, which is ``version_size`` bytes long.

    Compare.version (field 4) is the last field of the Compare message.
    """
    size = len(compare) + 1 + version_size
    return b"\x0a" + _encode_varint(size) + compare + b"\x20", success


def sequential_key_numbers(start: int = 0) -> Iterator[bytes]:
    """Return an endless sequence of increasing 12-digit numbers."""
    return map(b"%012d".__mod__, count(start))


def shuffled_key_numbers(keys: int) -> Iterator[bytes]:
    """Cycle through the numbers from 0 to ``keys - 1`` in random order. Each number is padded to 12
    digits."""
    order = [b"%012d" % number for number in range(keys)]
    Random(2).shuffle(order)
    return cycle(order)


def make_put_source(
    prefix: bytes, value: bytes = VALUE, key_numbers: Iterator[bytes] | None = None
) -> TemplateRequestSource:
    """Return a request source that writes distinct keys. Each key consists of ``prefix`` and 12
    digits."""
    message = pb.PutRequest(key=prefix + PLACEHOLDER, value=value).SerializeToString()
    priming_message = pb.PutRequest(key=b"prime", value=value).SerializeToString()
    key_numbers = key_numbers or sequential_key_numbers()
    return TemplateRequestSource(
        grpc_client.PUT,
        message,
        key_numbers,
        priming_message=priming_message,
        check=check_put_response,
    )


def make_random_get_source(prefix: bytes, keys: int, size: int) -> TemplateRequestSource:
    """Return a request source that makes linearizable reads of numbered keys in random order.
    ``keys`` is the number of keys, and ``size`` is the expected size of each value in bytes."""
    message = pb.RangeRequest(key=prefix + PLACEHOLDER).SerializeToString()
    priming_message = pb.RangeRequest(key=prefix + b"%012d" % 0).SerializeToString()
    return TemplateRequestSource(
        grpc_client.RANGE,
        message,
        shuffled_key_numbers(keys),
        priming_message=priming_message,
        check=make_range_checker(1, size),
        min_response_size=size,
    )


def make_single_key_get_source(
    key: bytes, size: int, *, serializable: bool
) -> ConstantRequestSource:
    """Return a request source that repeatedly reads one key, whose value is ``size`` bytes long."""
    message = pb.RangeRequest(key=key, serializable=serializable).SerializeToString()
    return ConstantRequestSource(
        grpc_client.RANGE, message, check=make_range_checker(1, size), min_response_size=size
    )


def make_range_source(prefix: bytes, keys: int, size: int) -> ConstantRequestSource:
    """Return a request source that reads all keys under a prefix. ``keys`` is the expected number
    of keys."""
    request = pb.RangeRequest(key=prefix, range_end=grpc_client.prefix_range_end(prefix))
    check = make_range_checker(keys, size)
    return ConstantRequestSource(
        grpc_client.RANGE, request.SerializeToString(), check=check, min_response_size=keys * size
    )


def make_lease_grant_source(seconds: int) -> ConstantRequestSource:
    """Return a source of LeaseGrant requests that let the server choose the lease ID."""
    message = pb.LeaseGrantRequest(TTL=seconds).SerializeToString()
    return ConstantRequestSource(grpc_client.LEASE_GRANT, message, check=check_grant_response)


def check_put_response(message: bytes) -> None:
    if pb.PutResponse.FromString(message).header.revision < 1:
        raise LoadError("a put response has no revision")


def make_range_checker(keys: int, size: int) -> Callable[[bytes], None]:
    """Return a function that checks whether a response contains ``keys`` values, each ``size``
    bytes long."""

    def check_range_response(message: bytes) -> None:
        response = pb.RangeResponse.FromString(message)
        if len(response.kvs) != keys or response.count < keys:
            raise LoadError(f"{len(response.kvs)} keys in the response, expected {keys}")
        wrong_sizes = {len(kv.value) for kv in response.kvs} - {size}
        if wrong_sizes:
            raise LoadError(f"values of {wrong_sizes} bytes in the response, expected {size}")

    return check_range_response


def check_grant_response(message: bytes) -> None:
    response = pb.LeaseGrantResponse.FromString(message)
    if not response.ID or response.error:
        raise LoadError(f"a lease was not granted: {response.error!r}")
