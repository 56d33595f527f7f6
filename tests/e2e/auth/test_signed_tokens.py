"""JSON web tokens and the files with their keys."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.h2.core import RpcError
from kvorum.common.types import Principal
from kvorum.member.auth.tokens import Tokens
from kvorum.member.server import server as module
from kvorum.member.server.errors import StartError
from kvorum.member.server.users.tokenkinds import TokenKind
from tests.harness.certificates import put
from tests.harness.embedded import Client, config_of, status, story
from tests.harness.rpc import PUT, RANGE
from tests.harness.users import checking_users

FIRST, SECOND = (b"%d secret of at least thirty-two bytes" % number for number in (1, 2))


class Kind(TokenKind):
    """With keys in a file."""

    def __init__(self, folder: Path, method: str = "HS256") -> None:
        self.file = folder / "key"
        self.method = method
        options = f"jwt,sign-method={method},priv-key={self.file}"
        super().__init__(config_of(folder, auth_token=options), lambda: 0.0)


def test_keys_are_read_again_when_their_file_changes(tmp_path: Path) -> None:
    put(str(tmp_path / "key"), FIRST)
    kind = Kind(tmp_path)
    tokens: Tokens = kind.tokens
    old = tokens.sign("ann", 3, kind.clock())
    kind.look()
    assert tokens.find(old, 3, kind.clock()) == Principal("ann", 3)
    put(str(kind.file), SECOND)
    assert tokens.find(old, 3, kind.clock()) is not None  # nobody has looked
    kind.look()
    assert tokens.find(old, 3, kind.clock()) is None
    new = tokens.sign("ann", 3, kind.clock())
    assert tokens.find(new, 3, kind.clock()) == Principal("ann", 3)


@pytest.mark.parametrize("content", [None, b""])
def test_the_former_keys_stay_while_the_new_ones_are_no_good(
    tmp_path: Path, content: bytes | None
) -> None:
    put(str(tmp_path / "key"), FIRST)
    kind = Kind(tmp_path)
    token = kind.tokens.sign("ann", 3, kind.clock())
    if content is None:
        kind.file.unlink()
    else:
        put(str(kind.file), content)
    for _ in range(2):
        kind.look()
        assert kind.tokens.find(token, 3, kind.clock()) is not None
    put(str(kind.file), SECOND)
    kind.look()
    assert kind.tokens.find(token, 3, kind.clock()) is None


def test_a_member_without_its_keys_does_not_start(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"--auth-token: .*No such file"):
        Kind(tmp_path)


@story
async def test_a_member_takes_other_keys_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who logged in before has to do it again, and nobody else notices."""
    monkeypatch.setattr(module, "KEYS_INTERVAL", 0.01)
    file = tmp_path / "key"
    put(str(file), FIRST)
    options = f"jwt,sign-method=HS256,priv-key={file}"
    async with checking_users(tmp_path, auth_token=options) as site:
        site.root = await site.client("root")  # users have changed since the first login
        await site.root.call(PUT, key=b"k")
        put(str(file), SECOND)
        while await is_served(site.root):  # noqa: ASYNC110 - what was found is remembered a second
            await asyncio.sleep(0.01)
        assert await site.root.error(RANGE, key=b"k") == status(errors.InvalidAuthToken)
        await (await site.client("one")).call(RANGE, key=b"k")


async def is_served(client: Client) -> bool:
    try:
        await client.call(RANGE, key=b"k")
    except RpcError:
        return False
    return True
