"""Invalid initial cluster configurations produce the same error messages as a real etcd."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from harness.free_ports import free_port
from harness.server_binaries import EtcdBinaries
from kvorum._member.config import parse_urls
from kvorum._member.membership import compute_member_id
from kvorum._member.server.errors import BadInitialClusterError, StartError
from tests.integration.member.bootstrap.datadir_fixtures import (
    LOCAL_ID,
    boot_member,
    create_data_dir,
    expect_boot_error,
    make_member_config,
)
from tests.integration.member.bootstrap.network_fakes import FakeResolver

URL_1 = "http://127.0.0.1:{peer}"
URL_2 = "http://127.0.0.1:{other}"
URL_3 = "http://127.0.0.1:{third}"

# Each case is (advertised URLs, --initial-cluster, cluster state, expected error). Text in
# parentheses at the end of an error message is not compared, because it differs between etcd 3.5
# and 3.7.
INVALID_CONFIGS = {
    "local name missing": (URL_1, f"x={URL_1}", "new", "couldn't find local name"),
    "empty cluster": (URL_1, "", "new", "couldn't find local name"),
    "duplicate URL": (URL_1, f"m={URL_1},b={URL_1}", "new", "has duplicate url"),
    "different URL": (URL_2, f"m={URL_1}", "new", "--initial-cluster has m="),
    "one URL too few": (URL_1, f"m={URL_1},m={URL_2}", "new", "--initial-cluster has m="),
    "one URL too many": (
        f"{URL_1},{URL_2}",
        f"m={URL_1}",
        "new",
        "--initial-advertise-peer-urls has http",
    ),
    "one URL differs": (
        f"{URL_1},{URL_2}",
        f"m={URL_1},m={URL_3}",
        "new",
        "--initial-cluster has m=",
    ),
    "invalid scheme": (URL_1, "m=ftp://127.0.0.1:1", "new", "URL scheme must be"),
    "no URL": (URL_1, f"m={URL_1},b", "new", "URL scheme must be"),
    "no port": (URL_1, f"m={URL_1},b=http://127.0.0.1", "new", "does not have the form"),
    "URL with path": (URL_1, f"m={URL_1}/x", "new", "must not contain a path"),
    "join without local name": (URL_1, f"x={URL_1}", "existing", "couldn't find local name"),
    "join with duplicate URL": (URL_1, f"m={URL_1},b={URL_1}", "existing", "has duplicate url"),
    "join without peers": (
        URL_1,
        f"m={URL_1}",
        "existing",
        "could not retrieve cluster information",
    ),
    "join with peers down": (
        URL_1,
        f"m={URL_1},b={URL_2}",
        "existing",
        "could not retrieve cluster",
    ),
}


@pytest.mark.parametrize("case", INVALID_CONFIGS.values(), ids=INVALID_CONFIGS)
def test_error_message_matches_etcd(
    tmp_path: Path, etcd35: EtcdBinaries, case: tuple[str, str, str, str]
) -> None:
    ports = {"peer": free_port(), "other": free_port(), "third": free_port()}
    advertised, initial, state = (template.format(**ports) for template in case[:3])
    config = make_member_config(
        tmp_path,
        initial_advertise_peer_urls=parse_urls(advertised),
        initial_cluster=initial,
        initial_cluster_state=state,
    )
    kvorum_error = expect_boot_error(config, StartError, FakeResolver())
    assert case[3] in kvorum_error
    etcd_error = _get_etcd_startup_error(
        etcd35,
        tmp_path,
        f"--listen-peer-urls={URL_1.format(**ports)}",
        f"--initial-advertise-peer-urls={advertised}",
        f"--initial-cluster={initial}",
        f"--initial-cluster-state={state}",
    )
    assert kvorum_error.partition(" (")[0] == etcd_error.partition(" (")[0]


def _get_etcd_startup_error(reference: EtcdBinaries, directory: Path, *flags: str) -> str:
    client_url = f"http://127.0.0.1:{free_port()}"
    command = [
        str(reference.etcd),
        "--name=m",
        f"--data-dir={directory / 'etcd'}",
        f"--listen-client-urls={client_url}",
        f"--advertise-client-urls={client_url}",
        "--initial-cluster-token=tok1",
        *flags,
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1, result.stderr
    lines = [json.loads(line) for line in result.stderr.splitlines() if line.startswith("{")]
    return str(lines[-1]["error"])


@pytest.mark.parametrize(
    ("advertised", "initial"),
    [
        ("http://a.example:1", "m=http://10.0.0.1:1"),
        ("http://10.0.0.1:1", "m=http://A.EXAMPLE:1"),
        ("http://10.0.0.1:1,http://10.0.0.2:1", "m=http://b.example:1,m=http://a.example:1"),
    ],
)
def test_host_name_matches_its_resolved_address(
    tmp_path: Path, advertised: str, initial: str
) -> None:
    """The ID is derived from --initial-cluster, so that all members compute the same ID."""

    config = make_member_config(
        tmp_path, initial_advertise_peer_urls=parse_urls(advertised), initial_cluster=initial
    )
    resolver = FakeResolver(
        {"a.example": "10.0.0.1", "A.EXAMPLE": "10.0.0.1", "b.example": "10.0.0.2"}
    )
    with boot_member(config, resolver) as booted:
        urls = [entry.removeprefix("m=") for entry in initial.split(",")]
        assert booted.cluster.local == compute_member_id(urls, "tok1")


def test_host_name_resolving_to_other_address_is_rejected(tmp_path: Path) -> None:
    config = make_member_config(
        tmp_path,
        initial_advertise_peer_urls=parse_urls("http://10.0.0.1:1"),
        initial_cluster="m=http://b.example:1",
    )
    message = expect_boot_error(
        config, BadInitialClusterError, FakeResolver({"b.example": "10.0.0.2"})
    )
    assert message == (
        "--initial-cluster has m=http://b.example:1 but missing from"
        " --initial-advertise-peer-urls=http://10.0.0.1:1"
        ' (resolved urls: "http://10.0.0.1:1" != "http://10.0.0.2:1")'
    )


def test_invalid_initial_cluster_is_ignored_on_restart(tmp_path: Path) -> None:
    create_data_dir(make_member_config(tmp_path))
    with boot_member(
        make_member_config(tmp_path, name="z", initial_cluster="m=ftp://a,,b")
    ) as booted:
        assert booted.cluster.local == LOCAL_ID
