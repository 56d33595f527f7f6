"""Requests to a real member's JSON gateway, beside the browser."""

from __future__ import annotations

import json
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from kvorum.testing import Member
from tests.e2e.ui.answers import Json, key

PASSWORD = "correct horse"


def ask(member: Member, method: str, request: Json | None = None, *, token: str = "") -> Any:
    """The answer. An error is an answer, too."""
    headers = {"Authorization": token} if token else {}
    body = json.dumps(request or {}).encode()
    try:
        with urlopen(Request(f"{member.url}/v3/{method}", body, headers), timeout=60) as answer:
            return json.load(answer)
    except HTTPError as error:
        return json.load(error)


def check_users(member: Member, *names: str) -> str:
    """Have users checked: root, and these, who have no role. Returns a token of root's."""
    for name in ("root", *names):
        ask(member, "auth/user/add", {"name": name, "password": PASSWORD})
    ask(member, "auth/role/add", {"name": "root"})
    ask(member, "auth/user/grant", {"user": "root", "role": "root"})
    ask(member, "auth/enable")
    answer = ask(member, "auth/authenticate", {"name": "root", "password": PASSWORD})
    return str(answer["token"])


def put(member: Member, name: str, value: str, *, token: str = "") -> None:
    ask(member, "kv/put", {"key": key(name), "value": key(value)}, token=token)


def get(member: Member, name: str, *, token: str = "") -> list[Json]:
    found = ask(member, "kv/range", {"key": key(name)}, token=token)
    return list(found.get("kvs", []))
