"""Send requests directly to a real member's JSON gateway, bypassing the browser."""

from __future__ import annotations

import json
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from kvorum.testing import Member
from tests.e2e.ui.fake_responses import Json, encode_base64

PASSWORD = "correct horse"


def call_gateway(
    member: Member, method: str, request: Json | None = None, *, token: str = ""
) -> Any:
    """Call a method, and return the decoded JSON response, even if it is an error."""
    headers = {"Authorization": token} if token else {}
    body = json.dumps(request or {}).encode()
    try:
        with urlopen(Request(f"{member.url}/v3/{method}", body, headers), timeout=60) as response:
            return json.load(response)
    except HTTPError as error:
        return json.load(error)


def enable_auth(member: Member, *names: str) -> str:
    """Create root and the named users, enable authentication, and return a token for root. The
    named users have no roles."""
    for name in ("root", *names):
        call_gateway(member, "auth/user/add", {"name": name, "password": PASSWORD})
    call_gateway(member, "auth/role/add", {"name": "root"})
    call_gateway(member, "auth/user/grant", {"user": "root", "role": "root"})
    call_gateway(member, "auth/enable")
    response = call_gateway(member, "auth/authenticate", {"name": "root", "password": PASSWORD})
    return str(response["token"])


def put_key(member: Member, name: str, value: str, *, token: str = "") -> None:
    call_gateway(
        member, "kv/put", {"key": encode_base64(name), "value": encode_base64(value)}, token=token
    )


def get_kvs(member: Member, name: str, *, token: str = "") -> list[Json]:
    response = call_gateway(member, "kv/range", {"key": encode_base64(name)}, token=token)
    return list(response.get("kvs", []))
