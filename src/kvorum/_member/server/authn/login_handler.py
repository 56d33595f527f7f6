"""Logs clients in, and hashes the passwords of users that are created or changed."""

from __future__ import annotations

import base64
import secrets
from dataclasses import dataclass
from typing import Any

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import Principal
from kvorum._member.auth import AuthStore
from kvorum._member.auth.tokens import generate_token_prefix
from kvorum._member.server.authn.admin_user import AdminUser
from kvorum._member.server.authn.password_hashing import PasswordHasher
from kvorum._member.server.authn.token_provider import ReloadingTokenProvider
from kvorum._member.server.consensus.awaitable_requests import propose_and_wait, wait_for_read_index
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited

lg = get_logger()


@dataclass(eq=False, repr=False)
class LoginHandler:
    """Handles everything that involves a plaintext password. It never leaves this member, and stays
    in memory only until it has been hashed or compared. The log and the other members receive only
    the hash."""

    auth: AuthStore
    permissions: PermissionChecker
    hasher: PasswordHasher
    admin: AdminUser
    token_config: ReloadingTokenProvider
    proposer: Proposer
    reads: LinearizableReadQueue

    async def log_in(self, name: str, password: str, client: object) -> bytes:
        """Check a password, and return an AuthenticateResponse with a new token. ``client`` is the
        connection that makes the request, because the hashing threads serve clients round robin.

        Raises:
            errors.AuthNotEnabled: authentication is disabled.
            errors.AuthFailed: the name or the password is wrong, or the user has no password.
            errors.MemoryBudgetExhausted: too many logins of this client are already waiting.
            EtcdError, RequestFailedError: the log entry for the login was not applied.
        """
        # Otherwise, a member that lags behind would accept an old password.
        await wait_for_read_index(self.reads)
        while True:
            if not self.auth.enabled:
                raise errors.AuthNotEnabled
            hashed = self.auth.get_password_hash(name)
            if not await self.verify_password(name, password, client):
                raise errors.AuthFailed
            # With simple tokens, the response to this entry contains the token. A JSON web token is
            # created below, because no other member has to know it.
            response = await self._propose_login(name, password)
            # The password may have been changed while it was being compared. etcd checks the auth
            # revision for the same reason.
            if self.auth.get_password_hash(name) == hashed:
                token = self.token_config.tokens.sign(
                    name, self.auth.revision, self.token_config.clock()
                )
                return response + encode_delimited(2, token.encode()) if token else response
            lg.info("the password was changed during the login; checking it again", user=name)

    async def verify_password(self, name: str, password: str, client: object) -> bool:
        """Whether this is the user's password, as far as this member knows. Raises
        errors.MemoryBudgetExhausted."""
        if self.admin.is_managed(name):
            is_valid = self.admin.has_password(password)
        else:
            is_valid = await self.hasher.verify(password, self.auth.get_password_hash(name), client)
        if not is_valid:
            lg.warn("invalid authentication was requested", user=name)
        return is_valid

    async def _propose_login(self, name: str, password: str) -> bytes:
        """Propose the entry that distributes the new token to all members."""
        prefix = self.admin.tag_token(name, password, generate_token_prefix(secrets.choice))
        request = pb.InternalAuthenticateRequest(name=name, simple_token=prefix)
        return await propose_and_wait(self.proposer, "authenticate", request)

    async def hash_request_password(
        self, kind: str, request: Any, principal: Principal, client: object
    ) -> None:
        """Replace the password in a request that creates a user or changes a password with its
        hash.

        Raises:
            PasswordTooLong, errors.MemoryBudgetExhausted
            EtcdError: the principal may not set passwords. This is checked before hashing, because
                hashing is expensive.
        """
        if self.auth.enabled:
            await wait_for_read_index(self.reads)
            # The permission is checked again when the entry is applied. This first check only
            # avoids unnecessary hashing.
            self.permissions.check(kind, request, principal)
        hashed = await self.hasher.hash(request.password, client)
        request.hashedPassword = base64.b64encode(hashed).decode("ascii")
        # The log is stored on the disks of all members, and in backups (Trail of Bits, 2020:
        # finding 12 in etcd).
        request.password = ""
