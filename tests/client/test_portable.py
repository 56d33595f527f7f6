"""The client works without Linux and without the server's packages. Both are hidden only from the
client's process, so the server is a normal one."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.certificates import Authority
from support.ports import free_port

from kvorum import embed

PROGRAM = Path(__file__).with_name("portable_program.py")


def run(directory: Path, *arguments: str) -> str:
    command = [sys.executable, PROGRAM, *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    # An error in a background thread or task only shows on stderr.
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


def test_the_client_the_recipes_and_the_pytest_plugin_can_be_imported(tmp_path: Path) -> None:
    run(tmp_path, "imports")


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_both_clients_work(scheme: str, tmp_path: Path) -> None:
    url = f"{scheme}://127.0.0.1:{free_port()}"
    of_server, of_client = {}, {}
    if scheme == "https":
        authority = Authority(tmp_path / "ca")
        server, ada = authority.issue("server"), authority.issue("ada")
        of_server = {
            "cert_file": server.cert,
            "key_file": server.key,
            "trusted_ca_file": authority.ca,
            "client_cert_auth": True,
        }
        of_client = {"cacert": authority.ca, "cert": ada.cert, "key": ada.key}
    with embed.run(data_dir=str(tmp_path / "data"), listen_client_urls=url, **of_server):
        printed = run(tmp_path, url, json.dumps(of_client))
    assert printed.count("does not support Unix sockets") == 2
