"""Stops calls from receiving values once their user has lost the permission to read them.

A token or certificate only has to be valid when a client asks for something. From then on, the
user's permissions decide, so an expired token or a new password does not end a running call.
"""

from __future__ import annotations

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.metrics.definitions import GRPC_CODE_NAMES
from kvorum._common.types import Principal
from kvorum._member.auth import AuthStore, UserPermissions
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.mvcc.watch.stream import WatchStream
from kvorum._member.server.authn.authenticator import Authenticator
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.kv.key_access import NO_LEASE
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb


class CallAccess:
    """What a long call may read. It remembers the call's user from the first successful check."""

    def __init__(self, authenticator: Authenticator, call: ServerCall) -> None:
        self._authenticator = authenticator
        self._auth = authenticator.auth
        self._call = call
        self._principal: Principal | None = None
        self._checked_permissions: UserPermissions | None = None
        """Permissions that are known to cover all open watches of the call."""

    def check_read(self, key: bytes, range_end: bytes) -> None:
        """Raise an `EtcdError` unless the call may still read these keys."""
        if not self._auth.enabled:
            return
        if self._principal is None:
            request = pb.RangeRequest(key=key, range_end=range_end)
            self._authenticator.check_read_permission("range", request, self._call)
            self._principal = self._authenticator.identify_caller(self._call)
        permissions = self._get_permissions(self._principal)
        if not permissions.allows(key, range_end, write=False):
            raise errors.PermissionDenied

    def check_root(self) -> None:
        """Raise an `EtcdError` unless the call's user still has the root role."""
        if not self._auth.enabled:
            return
        if self._principal is None:
            principal = self._authenticator.identify_caller(self._call)
            self._auth.check_root(principal)
            # Root may use a JSON web token from an older auth revision.
            self._principal = Principal(principal.user, self._auth.revision)
        if not self._get_permissions(self._principal).is_root:
            raise errors.PermissionDenied

    def _get_permissions(self, principal: Principal) -> UserPermissions:
        return self._auth.get_user_permissions(self._auth.renew_principal(principal))

    # Watches

    def explain_refusal(self, key: bytes, range_end: bytes) -> str | None:
        """Return why the client may not create a watch on these keys, or None if it may. This is a
        new request, so it needs a valid token."""
        if not self._auth.enabled:
            self._checked_permissions = None
            return None
        principal = self._authenticator.identify_caller(self._call)
        try:
            self._authenticator.permissions.check_key_accesses(
                ((False, key, range_end, NO_LEASE),), principal
            )
        except EtcdError as error:
            return _format_cancel_reason(error)
        self._principal = principal
        return None

    def explain_loss(self, key: bytes, range_end: bytes) -> str | None:
        """Return why the call may no longer watch these keys, or None if it may."""
        try:
            self.check_read(key, range_end)
        except EtcdError as error:
            return _format_cancel_reason(error)
        return None

    def cancel_forbidden_watches(self, stream: WatchStream) -> None:
        """Cancel the watches that the user may no longer read. A stream can have thousands, so they
        are skipped if the change has not affected this user."""
        permissions, checked = self._find_permissions(), self._checked_permissions
        if permissions is None or checked is None or not permissions.reads_same_keys(checked):
            stream.cancel_denied(self.explain_loss)
        self._checked_permissions = permissions

    def _find_permissions(self) -> UserPermissions | None:
        if self._principal is None:
            return None
        try:
            return self._get_permissions(self._principal)
        except EtcdError:
            return None


class WatchRevoker:
    """Has all watch streams check their permissions after users or roles have changed. It must be
    notified of a batch before the hub is, because the same batch may contain later writes."""

    def __init__(self, auth: AuthStore, hub: WatchHub) -> None:
        self._auth = auth
        self._hub = hub
        self._checked_revision = 0

    def on_applied(self, batch: AppliedBatch) -> None:
        # Enabling authentication does not change the auth revision.
        if batch.auth_toggled or self._auth.revision != self._checked_revision:
            self.reload_state()

    def reload_state(self) -> None:
        self._checked_revision = self._auth.revision
        if not self._auth.enabled:
            return
        try:
            # Use a copy, because a send may close streams.
            for stream in list(self._hub.streams):
                if stream.on_auth_changed is not None:
                    stream.on_auth_changed(stream)
        except Exception:
            self._hub.abort_all_streams()  # the unchecked ones must not receive anything
            raise


def _format_cancel_reason(error: EtcdError) -> str:
    """Return the text with which etcd refuses a watch."""
    return f"rpc error: code = {GRPC_CODE_NAMES[error.code]} desc = {error.message}"
