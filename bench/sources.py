"""Where a run's requests come from: methods encoded beforehand, with slots to patch.

A source makes one request in well under a microsecond; protobuf and HPACK are used at set-up only.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import count, cycle
from random import Random
from typing import Final, Protocol

from bench import client
from bench.frames import EncodedHeaders, build_request_template
from bench.wire import LoadError
from kvorum.common.pb import etcdserverpb as pb

BULK_PUTS_PER_TXN: Final = 50
"""Puts of 256 bytes in one transaction, so that the request fits a frame of 16,384 bytes."""

RequestEncoder = Callable[[int], bytes]
"""Takes a stream id, gives the whole request of that stream."""

KEY_DIGITS: Final = 12
PLACEHOLDER: Final = b"0" * KEY_DIGITS
"""What a number in a key looks like before it is patched in."""

VALUE: Final = bytes(Random(1).choices(range(32, 127), k=256))
"""256 bytes that do not look like the next ones."""


class RequestSource(Protocol):
    """The requests of one workload.

    ``max_request_size`` is an upper bound of the DATA bytes of one request, ``min_response_size`` a lower bound of those
    of a good reply.
    """

    max_request_size: int
    min_response_size: int

    def get_priming_requests(self) -> Sequence[tuple[str, bytes]]:
        """(path, message) of one harmless request per method, sent first on every connection."""
        ...

    def create_encoder(
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
    ) -> RequestEncoder:
        """The maker for wire number ``channel_index``, whose next stream id is ``first_stream``."""
        ...

    def check_response(self, stream: int, message: bytes) -> None:
        """Look at the reply to one request; raises LoadError when it is not as it should be."""
        ...


class TemplateRequestSource:
    """Requests that differ by the 12 digits of ``key_numbers`` in place of ``PLACEHOLDER`` in the message."""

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
            raise ValueError("the message must have exactly one slot")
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
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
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
    """The same request again and again."""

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
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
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
    """Of every ``period`` requests of a connection the last is a write, the others are reads.

    ``write_count`` counts the writes that were made.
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
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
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
    """Transactions of ``puts`` puts of distinct keys, which must fit one frame, to fill a store."""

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
        return [(client.TXN, b"")]

    def create_encoder(
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
    ) -> RequestEncoder:
        lead, middle, body = build_request_template(
            blocks.subsequent[client.TXN], self.max_request_size - 5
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
            raise LoadError(f"a transaction of {self._puts} puts has another number of replies")


class CompareAndSwapSource:
    """Transactions 'if key has version n, put it', each key's versions one after the other.

    A connection goes round ``keys`` keys, many more than it has requests in flight, so that a
    key's last swap is answered before its next one is sent, and all must succeed.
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
        return [(client.TXN, before + _encode_varint(2**40) + after)]

    def create_encoder(
        self, channel_index: int, blocks: EncodedHeaders, first_stream: int
    ) -> RequestEncoder:
        block = blocks.subsequent[client.TXN]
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
            raise LoadError("a compare-and-swap that had to succeed did not")


def _encode_varint(value: int) -> bytes:
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def _build_cas_template(compare: bytes, success: bytes, version_size: int) -> tuple[bytes, bytes]:
    """What comes before and after the version, of ``version_size`` bytes, in a TxnRequest.

    Compare.version (field 4) is the last field of the compare.
    """
    size = len(compare) + 1 + version_size
    return b"\x0a" + _encode_varint(size) + compare + b"\x20", success


def sequential_key_numbers(start: int = 0) -> Iterator[bytes]:
    """Slots that never repeat."""
    return map(b"%012d".__mod__, count(start))


def shuffled_key_numbers(keys: int) -> Iterator[bytes]:
    """Slots of ``keys`` keys in a random order, again and again."""
    order = [b"%012d" % number for number in range(keys)]
    Random(2).shuffle(order)
    return cycle(order)


def make_put_source(
    prefix: bytes, value: bytes = VALUE, key_numbers: Iterator[bytes] | None = None
) -> TemplateRequestSource:
    """Puts of distinct keys ``prefix`` + 12 digits."""
    message = pb.PutRequest(key=prefix + PLACEHOLDER, value=value).SerializeToString()
    priming_message = pb.PutRequest(key=b"prime", value=value).SerializeToString()
    key_numbers = key_numbers or sequential_key_numbers()
    return TemplateRequestSource(
        client.PUT, message, key_numbers, priming_message=priming_message, check=check_put_response
    )


def make_random_get_source(prefix: bytes, keys: int, size: int) -> TemplateRequestSource:
    """Linearizable gets of ``keys`` keys ``prefix`` + 12 digits with values of ``size`` bytes."""
    message = pb.RangeRequest(key=prefix + PLACEHOLDER).SerializeToString()
    priming_message = pb.RangeRequest(key=prefix + b"%012d" % 0).SerializeToString()
    return TemplateRequestSource(
        client.RANGE,
        message,
        shuffled_key_numbers(keys),
        priming_message=priming_message,
        check=make_range_checker(1, size),
        min_response_size=size,
    )


def make_single_key_get_source(
    key: bytes, size: int, *, serializable: bool
) -> ConstantRequestSource:
    """Gets of one key with a value of ``size`` bytes."""
    message = pb.RangeRequest(key=key, serializable=serializable).SerializeToString()
    return ConstantRequestSource(
        client.RANGE, message, check=make_range_checker(1, size), min_response_size=size
    )


def make_range_source(prefix: bytes, keys: int, size: int) -> ConstantRequestSource:
    """Ranges over all ``keys`` keys of a prefix."""
    request = pb.RangeRequest(key=prefix, range_end=client.prefix_range_end(prefix))
    check = make_range_checker(keys, size)
    return ConstantRequestSource(
        client.RANGE, request.SerializeToString(), check=check, min_response_size=keys * size
    )


def make_lease_grant_source(seconds: int) -> ConstantRequestSource:
    """Grants of leases whose ids the server chooses."""
    message = pb.LeaseGrantRequest(TTL=seconds).SerializeToString()
    return ConstantRequestSource(client.LEASE_GRANT, message, check=check_grant_response)


def check_put_response(message: bytes) -> None:
    if pb.PutResponse.FromString(message).header.revision < 1:
        raise LoadError("a put was answered without a revision")


def make_range_checker(keys: int, size: int) -> Callable[[bytes], None]:
    """A check that a reply has ``keys`` keys with values of ``size`` bytes."""

    def check_range_response(message: bytes) -> None:
        response = pb.RangeResponse.FromString(message)
        if len(response.kvs) != keys or response.count < keys:
            raise LoadError(f"{len(response.kvs)} keys in a reply that must have {keys}")
        wrong_sizes = {len(kv.value) for kv in response.kvs} - {size}
        if wrong_sizes:
            raise LoadError(f"values of {wrong_sizes} bytes in a reply, not {size}")

    return check_range_response


def check_grant_response(message: bytes) -> None:
    response = pb.LeaseGrantResponse.FromString(message)
    if not response.ID or response.error:
        raise LoadError(f"a lease was not granted: {response.error!r}")
