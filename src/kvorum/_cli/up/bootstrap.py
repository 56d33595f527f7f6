"""Creates the first member of a cluster. It accepts no clients before authentication is enabled."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from kvorum._common.fsync import durable_rename
from kvorum._common.private_files import write_private_file
from kvorum._common.reserved_names import ADMIN_USER
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.bootstrap import secure_new_cluster
from kvorum._hosting.provisioning.ca import create_ca
from kvorum._hosting.provisioning.cluster_settings import choose_initial_settings
from kvorum._hosting.provisioning.default_settings import (
    MemberAddresses,
    build_new_cluster_settings,
    render_config_file,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import (
    load_member_config,
    write_member_certificate,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import LinePrinter
from kvorum._member.config import ConfigError
from kvorum._member.server.errors import StartError

_FAST_START_SETTINGS: Final = {"heartbeat_interval": 10, "election_timeout": 100}

DataCreator = Callable[[MemberDir, AdminConnectionSettings], None]
"""Creates `MemberDir.bootstrap_data_dir` for the settings in `MemberDir.draft_config_file`."""


def bootstrap_cluster(
    member_dir: MemberDir,
    settings: dict[str, Any],
    addresses: MemberAddresses,
    create_data: DataCreator,
) -> None:
    """Create a cluster with one member and with authentication enabled. It is complete once
    `MemberDir.config_file` exists. If this is interrupted earlier, the next attempt starts from
    scratch."""
    cacert = ""
    if addresses.listen_url.is_tls:
        ca = create_ca()
        write_private_file(member_dir.ca_cert_file, ca.certificate)
        write_private_file(member_dir.ca_key_file, ca.key)
        cacert = member_dir.ca_cert_file
    cluster = build_new_cluster_settings(settings["name"], addresses, secrets.token_hex(8))
    write_private_file(member_dir.draft_config_file, render_config_file(settings | cluster))
    # The settings refer to the certificate, so the member would not start without it.
    write_member_certificate(member_dir, load_member_config(member_dir.draft_config_file))
    local_url = str(addresses.listen_url.local_url)
    access = AdminConnectionSettings(local_url, ADMIN_USER, secrets.token_hex(16), cacert)
    write_private_file(member_dir.access_file, access.format_env_file())
    # An interrupted attempt may have left data, whose passwords differ from the access file.
    shutil.rmtree(member_dir.bootstrap_data_dir, ignore_errors=True)
    create_data(member_dir, access)
    durable_rename(member_dir.bootstrap_data_dir, member_dir.data_dir)
    finalize_bootstrap(member_dir)


def discard_incomplete_bootstrap(member_dir: MemberDir) -> None:
    """Delete the files of a cluster that was never completed, so that this machine can join another
    one."""
    if os.path.exists(member_dir.draft_config_file):
        # Leftover CA files would make the next cluster appear to use TLS.
        for path in (member_dir.access_file, member_dir.ca_cert_file, member_dir.ca_key_file):
            with suppress(FileNotFoundError):
                os.unlink(path)
        # Delete the draft last. After an interruption, it shows that the rest must be deleted, too.
        # An access file without a draft means that the machine has begun to join
        # (see `prepare_member_dir`).
        os.unlink(member_dir.draft_config_file)


def finalize_bootstrap(member_dir: MemberDir) -> None:
    """Rename the first member's draft configuration to its final name, if its data is complete."""
    if os.path.exists(member_dir.draft_config_file) and os.path.exists(member_dir.data_dir):
        durable_rename(member_dir.draft_config_file, member_dir.config_file)


def create_empty_data(
    member_dir: MemberDir, access: AdminConnectionSettings, print_line: LinePrinter
) -> None:
    """Create the data of a new cluster: see `DataCreator`. Raises SetupError."""
    password = secrets.token_hex(10)
    try:
        secure_new_cluster(
            member_dir.draft_config_file,
            access,
            password,
            choose_initial_settings(member_dir),
            ended_leases=(),
            locate=None,
            data_dir=member_dir.bootstrap_data_dir,
            initial_cluster_state="new",
            **_FAST_START_SETTINGS,
        )
    except (ConfigError, StartError) as error:
        raise SetupError(
            f"The member could not start: {error}. See its log: {member_dir.log_file}"
        ) from None
    if os.isatty(1):
        print_line(f"Created the cluster's root user with password {password} (shown only once)")
    else:  # the output is probably a log, and this password never expires
        print_line(
            "Created the cluster's root user. To choose its password, run: kvorumctl user passwd"
            " root"
        )
