"""The gateways of etcd 3.7 and Kvorum return the same JSON, status and headers."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from harness.gateway_requests import (
    GatewayClient,
    GatewayRequest,
    encode_base64,
    generate_field_requests,
    generate_path_requests,
    generate_scenario_requests,
    is_equivalent_response,
)
from harness.member_process import MemberFactory
from harness.polling import wait_for
from harness.process_cluster import start_members

# Unlike etcd, Kvorum rejects cross-origin requests unless --cors allows them.
FLAGS = ["--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error", "--cors=*"]


@pytest.fixture
def clients(
    members: MemberFactory, etcd37_binary: Path, kvorum: Path
) -> tuple[GatewayClient, GatewayClient]:
    """Return gateway clients for etcd and for Kvorum."""
    servers = [members(binary, flags=FLAGS) for binary in (etcd37_binary, kvorum)]
    start_members(servers)
    etcd_client, kvorum_client = (GatewayClient(member.client_port) for member in servers)
    for client in (etcd_client, kvorum_client):
        # Each server sets its storage version asynchronously, after the cluster version.
        wait_for(lambda client=client: has_storage_version(client), "the storage version")
    return etcd_client, kvorum_client


def has_storage_version(client: GatewayClient) -> bool:
    status = client.fetch_json(GatewayRequest("/v3/maintenance/status"))
    return bool(status.get("storageVersion") == "3.7.0")


def assert_same_responses(
    clients: tuple[GatewayClient, GatewayClient], requests: Iterable[GatewayRequest]
) -> int:
    """Send the requests to both servers, fail on any differences, and return the request count."""
    differences, count = [], 0
    for request in requests:
        expected, actual = (client.fetch_normalized(request) for client in clients)
        count += 1
        if not is_equivalent_response(expected, actual):
            differences.append(f"{request}\n  etcd {expected}\n  kvorum {actual}")
    assert not differences, f"{len(differences)} of {count}:\n" + "\n".join(differences[:40])
    return count


def test_every_path_matches_etcd(clients: tuple[GatewayClient, GatewayClient]) -> None:
    assert assert_same_responses(clients, generate_path_requests()) > 300


def test_every_field_matches_etcd(clients: tuple[GatewayClient, GatewayClient]) -> None:
    assert assert_same_responses(clients, generate_field_requests()) > 300


def test_scenario_matches_etcd(clients: tuple[GatewayClient, GatewayClient]) -> None:
    assert assert_same_responses(clients, generate_scenario_requests()) > 50


def test_scenario_with_auth_matches_etcd(clients: tuple[GatewayClient, GatewayClient]) -> None:
    """Run the scenario as root, as a restricted user, and with an invalid or missing token."""
    assert_same_responses(clients, _generate_auth_setup_requests())
    for name in ("root", "some", ""):
        for client in clients:
            client.token = log_in(client, name) if name else ""
        assert_same_responses(clients, generate_scenario_requests())


def _generate_auth_setup_requests() -> Iterable[GatewayRequest]:
    for name in ("root", "some"):
        yield GatewayRequest("/v3/auth/user/add", json.dumps({"name": name, "password": "pw"}))
        yield GatewayRequest("/v3/auth/role/add", json.dumps({"name": name}))
        yield GatewayRequest("/v3/auth/user/grant", json.dumps({"user": name, "role": name}))
    perm = {"permType": "READWRITE", "key": encode_base64("a"), "range_end": encode_base64("c")}
    yield GatewayRequest("/v3/auth/role/grant", json.dumps({"name": "some", "perm": perm}))
    yield GatewayRequest("/v3/auth/user/get", '{"name":"some"}')
    yield GatewayRequest("/v3/auth/role/get", '{"role":"some"}')
    yield GatewayRequest("/v3/auth/enable")
    yield GatewayRequest("/v3/auth/authenticate", '{"name":"some","password":"wrong"}')


def log_in(client: GatewayClient, name: str) -> str:
    body = json.dumps({"name": name, "password": "pw"})
    return client.fetch_json(GatewayRequest("/v3/auth/authenticate", body))["token"]
