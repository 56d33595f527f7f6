"""Compares the fast ways to print many keys with obvious ones."""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import redirect_stdout

from hypothesis import given
from hypothesis import strategies as st

from kvorum._cli.ctl import printer
from kvorum._cli.framework.argparser import Invocation
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

numbers = st.integers(-2, 2) | st.integers(-(1 << 63), (1 << 63) - 1)
values = st.binary() | st.binary().map(lambda data: data * 10_000)
pairs = st.builds(
    mvccpb.KeyValue,
    key=st.binary(),
    create_revision=numbers,
    mod_revision=numbers,
    version=numbers,
    value=values,
    lease=numbers,
)
headers = st.none() | st.builds(pb.ResponseHeader, revision=numbers)
responses = st.builds(
    pb.RangeResponse, header=headers, kvs=st.lists(pairs), more=st.booleans(), count=numbers
) | st.builds(pb.DeleteRangeResponse, header=headers, deleted=numbers, prev_kvs=st.lists(pairs))


def capture(write: Callable[[], object]) -> bytes:
    output = io.BytesIO()
    with redirect_stdout(io.TextIOWrapper(output, "utf-8", write_through=True)):
        write()
        return output.getvalue()


@given(responses)
def test_json_in_parts_equals_json_of_the_whole(
    response: pb.RangeResponse | pb.DeleteRangeResponse,
) -> None:
    invocation = Invocation([], [], {"write-out": "json"})
    expected = capture(lambda: printer.print_json(printer.to_go_json_dict(response)))
    assert capture(lambda: printer.print_response(invocation, response, bytes)) == expected


@given(st.lists(pairs))
def test_lines_in_parts_are_complete(items: list[mvccpb.KeyValue]) -> None:
    lines = printer.iter_key_value_lines(items, is_hex=False)
    expected = b"".join(item.key + b"\n" + item.value + b"\n" for item in items)
    assert capture(lambda: printer.write_stdout(lines)) == expected


@given(st.binary())
def test_hex_escapes_each_byte(data: bytes) -> None:
    assert printer.hex_escape(data) == b"".join(b"\\x%02x" % byte for byte in data)
