"""Creates the data of a cluster that takes the place of a lost one, for `recovery` and
`archive_restore`, or that of a store of ``embed.local``."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import bcrypt

from kvorum._common.reserved_names import ADMIN_USER
from kvorum._hosting.provisioning.database_io import BucketBuffer, update_buckets
from kvorum._hosting.provisioning.default_settings import BCRYPT_COST
from kvorum._hosting.provisioning.restore import RestoreTarget, restore_data_dir
from kvorum._hosting.provisioning.source_database import SourceDatabase
from kvorum._member.auth.store import ROOT, AuthStore
from kvorum._member.backend import DB_FILE_NAME, Bucket
from kvorum._member.config.cluster_settings import StoredSetting, list_stored
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb


def create_successor(
    source: SourceDatabase,
    former_cluster: int,
    target: RestoreTarget,
    *,
    password_hash: str = "",
    initial_settings: Mapping[str, Any] = {},
) -> None:
    """Create a member's data directory. It is only complete when this returns. All
    members get the same data from the same arguments.

    A ``password_hash`` enables authentication, and replaces that of the machines' user.
    ``initial_settings`` apply unless the source has values for them. Raises BackendError,
    BoltError, WALError and OSError.
    """
    restore_data_dir(source, target)
    buckets = BucketBuffer(source)
    # A member of any former cluster stops when it connects: see `PeerHttpHandler`.
    for key in (*source.read_bucket(Bucket.MEMBERS_REMOVED), b"%x" % former_cluster):
        buckets.put(Bucket.MEMBERS_REMOVED, key, b"removed")
    if password_hash:
        auth = AuthStore(buckets, _reject_plaintext)
        auth.restore()
        _secure(auth, password_hash)
        _add_missing_settings(auth, initial_settings.items())
    update_buckets(target.data_dir / "member" / "snap" / DB_FILE_NAME, buckets.changes)


def create_local_copy(
    source: SourceDatabase, target: RestoreTarget, verify: Callable[[], None]
) -> None:
    """Like `restore_data_dir`, but without logins, and without the alarms of other members."""
    restore_data_dir(source, target, verify)
    buckets = BucketBuffer(source)
    auth = AuthStore(buckets, _reject_plaintext)
    auth.restore()
    auth.disable()
    for key in source.read_bucket(Bucket.ALARM):
        buckets.delete(Bucket.ALARM, key)
    update_buckets(target.data_dir / "member" / "snap" / DB_FILE_NAME, buckets.changes)


def _secure(auth: AuthStore, hashed: str) -> None:
    """Enable authentication, and give the machines' user this password and the role root."""
    users = auth.list_users()
    if ROOT not in users:
        no_password = authpb.UserAddOptions(no_password=True)
        auth.add_user(pb.AuthUserAddRequest(name=ROOT, options=no_password))
    if ADMIN_USER in users:
        auth.delete_user(ADMIN_USER)
    auth.add_user(pb.AuthUserAddRequest(name=ADMIN_USER, hashedPassword=hashed))
    for user in (ROOT, ADMIN_USER):
        auth.grant_role(user, ROOT)
    auth.enable()


def _add_missing_settings(auth: AuthStore, values: Iterable[tuple[str, Any]]) -> None:
    stored = {setting.name for setting in list_stored(auth.role_names)}
    for name, value in values:
        if name not in stored:
            auth.add_role(StoredSetting(name, 0, str(value)).role)


def hash_password(password: str, token: str) -> str:
    """Return a password's hash in base64. The salt comes from the cluster's random token."""
    # bcrypt's salt has 22 characters, the last of which has only two bits.
    salt = f"$2a${BCRYPT_COST:02}${hashlib.sha256(token.encode()).hexdigest()[:21]}."
    return base64.b64encode(bcrypt.hashpw(password.encode(), salt.encode())).decode()


def _reject_plaintext(password: str) -> bytes:
    raise AssertionError("a random salt would make the members differ")
