"""Tests loading and rotating JWT signing keys."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.auth_enabled_member import run_member_with_auth
from harness.certificates import write_atomically
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    to_grpc_status,
)
from harness.grpc_client import PUT, RANGE
from kvorum._common import errors
from kvorum._common.types import Principal
from kvorum._member.auth.tokens import TokenProvider
from kvorum._member.server import server as server_module
from kvorum._member.server.authn.token_provider import ReloadingTokenProvider
from kvorum._member.server.errors import StartError
from kvorum._wire.http2.core import RpcError

pytestmark = pytest.mark.realtime

OLD_KEY, NEW_KEY = (b"%d secret of at least thirty-two bytes" % number for number in (1, 2))


class FileKeyJwtProvider(ReloadingTokenProvider):
    """A JWT provider that reads its key from a file in the given directory."""

    def __init__(self, directory: Path, method: str = "HS256") -> None:
        self.file = directory / "key"
        self.method = method
        options = f"jwt,sign-method={method},priv-key={self.file}"
        super().__init__(make_member_config(directory, auth_token=options), lambda: 0.0)


def test_keys_are_reloaded_when_file_changes(tmp_path: Path) -> None:
    write_atomically(str(tmp_path / "key"), OLD_KEY)
    provider = FileKeyJwtProvider(tmp_path)
    tokens: TokenProvider = provider.tokens
    old_token = tokens.sign("ann", 3, provider.clock())
    provider.reload_keys_if_changed()
    assert tokens.find_principal(old_token, 3, provider.clock()) == Principal("ann", 3)
    write_atomically(str(provider.file), NEW_KEY)
    # The old token still works, because the key has not been reloaded yet.
    assert tokens.find_principal(old_token, 3, provider.clock()) is not None
    provider.reload_keys_if_changed()
    assert tokens.find_principal(old_token, 3, provider.clock()) is None
    new_token = tokens.sign("ann", 3, provider.clock())
    assert tokens.find_principal(new_token, 3, provider.clock()) == Principal("ann", 3)


@pytest.mark.parametrize("content", [None, b""])
def test_old_keys_are_kept_while_key_file_is_invalid(tmp_path: Path, content: bytes | None) -> None:
    write_atomically(str(tmp_path / "key"), OLD_KEY)
    provider = FileKeyJwtProvider(tmp_path)
    token = provider.tokens.sign("ann", 3, provider.clock())
    if content is None:
        provider.file.unlink()
    else:
        write_atomically(str(provider.file), content)
    for _ in range(2):
        provider.reload_keys_if_changed()
        assert provider.tokens.find_principal(token, 3, provider.clock()) is not None
    write_atomically(str(provider.file), NEW_KEY)
    provider.reload_keys_if_changed()
    assert provider.tokens.find_principal(token, 3, provider.clock()) is None


def test_missing_key_file_prevents_startup(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"--auth-token: .*No such file"):
        FileKeyJwtProvider(tmp_path)


@async_test
async def test_running_member_picks_up_rotated_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the key is rotated, old tokens are rejected and users can log in again."""
    monkeypatch.setattr(server_module, "KEY_RELOAD_INTERVAL_SECONDS", 0.01)
    file = tmp_path / "key"
    write_atomically(str(file), OLD_KEY)
    options = f"jwt,sign-method=HS256,priv-key={file}"
    async with run_member_with_auth(tmp_path, auth_token=options) as env:
        # Log in again, because setting up the users has made root's first token stale.
        env.root = await env.login("root")
        await env.root.call(PUT, key=b"k")
        write_atomically(str(file), NEW_KEY)
        while await can_read(env.root):  # noqa: ASYNC110 - tokens are cached for a second
            await asyncio.sleep(0.01)
        assert await env.root.expect_error(RANGE, key=b"k") == to_grpc_status(
            errors.InvalidAuthToken
        )
        await (await env.login("one")).call(RANGE, key=b"k")


async def can_read(client: MemberClient) -> bool:
    try:
        await client.call(RANGE, key=b"k")
    except RpcError:
        return False
    return True
