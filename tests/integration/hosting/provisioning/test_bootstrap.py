"""The first run of a new cluster's members."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.free_ports import free_port
from kvorum import Client
from kvorum._cli.up.client_auth import disable_auth_once, is_auth_enabled
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.bootstrap import run_privately, secure_new_cluster


@pytest.mark.realtime
def test_late_member_does_not_enable_authentication_again(tmp_path: Path) -> None:
    peer = f"http://127.0.0.1:{free_port()}"
    settings = {"data_dir": str(tmp_path / "data"), "initial_cluster_token": "token"}
    settings |= {"listen_peer_urls": peer, "initial_advertise_peer_urls": peer}
    (config := tmp_path / "config.yaml").write_text(
        "".join(f"{name.replace('_', '-')}: {value}\n" for name, value in settings.items())
    )
    access = AdminConnectionSettings("", "admin", "secret")
    for is_first in (True, False):
        secure_new_cluster(str(config), access, "password", {}, (), None)
        with (
            run_privately(settings, None) as url,
            Client(url, user="admin", password="secret") as db,
        ):
            assert is_auth_enabled(db) == is_first
            disable_auth_once(db, "token")
