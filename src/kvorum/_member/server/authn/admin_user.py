"""The user ``kvorum`` on a member with ``--admin-password-file``, which ``embed.join`` sets.

An application logs in as this user, so no administrative command may take it away. And while the
application's secret changes, the user has two passwords. So the member checks logins against its
file, not against the stored hash. A password that is no longer in the file opens nothing, even with
a token that another member has issued for it.
"""

from __future__ import annotations

import hmac
from typing import Any, Final

from kvorum._common.errors import Code, EtcdError
from kvorum._common.password_files import read_password_file
from kvorum._common.reserved_names import ADMIN_USER
from kvorum._member.auth.store import ROOT
from kvorum._member.server.errors import StartError

_TAG_LENGTH: Final = 16


class AdminUserProtected(
    EtcdError,
    code=Code.FAILED_PRECONDITION,
    message=f"kvorum: the application logs in as the user {ADMIN_USER}, so this user must keep its"
    " password and the role root. To change the password, change the secret of embed.join",
):
    """Raised for a request that would lock the application out."""


class AdminUser:
    """Does nothing if ``password_file`` is empty. Raises StartError if it cannot be used."""

    def __init__(self, password_file: str = "") -> None:
        self._passwords: list[bytes] = []
        if password_file:
            try:
                self._passwords = [
                    one.strip().encode() for one in read_password_file(password_file)
                ]
            except OSError as error:
                raise StartError(f"cannot read --admin-password-file: {error}") from None

    def is_managed(self, user: str) -> bool:
        """Whether the file has this user's passwords."""
        return user == ADMIN_USER and bool(self._passwords)

    def has_password(self, password: str) -> bool:
        return any(hmac.compare_digest(known, password.encode()) for known in self._passwords)

    def tag_token(self, user: str, password: str, prefix: str) -> str:
        """Return the prefix for a simple token, with a tag that shows which password it is for."""
        return _add_tag(prefix, password.encode()) if self.is_managed(user) else prefix

    def accepts_token(self, user: str, prefix: str) -> bool:
        """Whether a result of `tag_token`, on any member, is valid on this one."""
        return not self.is_managed(user) or any(
            prefix == _add_tag(prefix[:-_TAG_LENGTH], password) for password in self._passwords
        )

    def check_request(self, kind: str, request: Any) -> None:
        """Raise `AdminUserProtected` if this request would lock the user out."""
        match kind:
            case "auth_user_delete":
                is_harmful = request.name == ADMIN_USER
            case "auth_user_change_password":
                is_harmful = request.name == ADMIN_USER and not self.has_password(request.password)
            case "auth_user_revoke_role":
                is_harmful = (request.name, request.role) == (ADMIN_USER, ROOT)
            case "auth_role_delete":  # etcd allows this while authentication is disabled
                is_harmful = request.role == ROOT
            case _:
                is_harmful = False
        if is_harmful and self._passwords:
            raise AdminUserProtected


def _add_tag(prefix: str, password: bytes) -> str:
    return prefix + hmac.digest(password, prefix.encode(), "sha256").hex()[:_TAG_LENGTH]
