"""Test ``examples/http_api.sh``. It enables authentication, so it gets its own member."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from harness.example_process import EXAMPLES_DIR
from harness.polling import HANG_SECONDS
from kvorum.testing import Factory

GREETING = {"key": "Z3JlZXRpbmc=", "create_revision": "2", "mod_revision": "2", "version": "1"}
HELLO = GREETING | {"value": "aGVsbG8="}
LEASE = {"ID": "7", "TTL": "60"}


@pytest.mark.slow
def test_responses_are_as_the_comments_say(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member:
        command = ["sh", str(EXAMPLES_DIR / "http_api.sh"), f"http://{member.endpoint}"]
        output = subprocess.check_output(command, text=True, timeout=HANG_SECONDS)

    without_headers = re.sub(r'"header":\{[^}]*\},?', "", output)
    assert [json.loads(body) for body in re.findall(r"\{.*\}", without_headers)] == [
        {},
        {"kvs": [HELLO], "count": "1"},
        {"kvs": [GREETING], "count": "1"},
        {},
        {"code": 3, "message": "etcdserver: key is not provided"},
        {"result": {"created": True}},
        {"result": {"events": [{"kv": HELLO}]}},
        LEASE,
        {"result": LEASE},
        {"key": "am9iLzc="},
        *[{}] * 4,  # the unlock, and the three steps that enable authentication
        {"count": "1"},
        {"code": 3, "message": "etcdserver: user name is empty"},
    ]
    assert re.findall(r" (\d+)$", output, re.MULTILINE) == [
        *["200"] * 4,
        "400",
        *["200"] * 8,
        "400",
    ]
