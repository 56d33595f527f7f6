"""Validate the manifests and the Helm chart against the Kubernetes schemas.

The pods' start script is tested in test_kubernetes_pods.py.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from kubernetes_validate import validate

from tests.harness.user_project import ROOT

MANIFESTS_PATH: Final = ROOT / "deploy" / "kubernetes.yaml"
KUBERNETES_VERSIONS: Final = ("1.30", "1.37")


@pytest.fixture(scope="module")
def manifests() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(MANIFESTS_PATH.read_text()))


@pytest.mark.parametrize("version", KUBERNETES_VERSIONS)
def test_manifests_match_kubernetes_schemas(manifests: list[dict[str, Any]], version: str) -> None:
    for manifest in manifests:
        validate(manifest, version, strict=True)


def render_chart(release: str, *args: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Render the Helm chart, and return its manifests keyed by kind and name."""
    helm = Path(sys.executable).with_name("helm")
    command = [str(helm), "template", release, str(MANIFESTS_PATH.with_name("helm")), *args]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return index_manifests(yaml.safe_load_all(result.stdout))


def index_manifests(manifests: Iterable[dict[str, Any]]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests}


def test_default_chart_matches_static_manifests(manifests: list[dict[str, Any]]) -> None:
    assert render_chart("kvorum") == index_manifests(manifests)


def test_chart_applies_custom_values() -> None:
    settings = "image=a/b,replicas=1,settings.ETCD_LOG_LEVEL=warn,storageClass=fast"
    rendered = render_chart("db", "--set", settings)
    for manifest in rendered.values():
        validate(manifest, KUBERNETES_VERSIONS[-1], strict=True)
    spec = rendered["StatefulSet", "db"]["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    env = {var["name"]: var.get("value") for var in container["env"]}
    assert (container["image"], env["ETCD_LOG_LEVEL"]) == ("a/b", "warn")
    assert env["ETCD_INITIAL_CLUSTER"] == "db-0=http://db-0.db:2380"
    assert "http://db-client:2379" in container["args"][0]
    assert spec["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"


@pytest.mark.parametrize(
    ("setting", "secret"),
    [("credentials.AWS_SECRET_ACCESS_KEY=12345", "db-backup"), ("existingSecret=mine", "mine")],
)
def test_backup_credentials_come_from_secret(setting: str, secret: str) -> None:
    rendered = render_chart(
        "db", "--set", f"backup.to=s3://b/prod,backup.recipient=age1x,backup.{setting}"
    )
    for manifest in rendered.values():
        validate(manifest, KUBERNETES_VERSIONS[-1], strict=True)
    (container,) = rendered["StatefulSet", "db"]["spec"]["template"]["spec"]["containers"]
    env = {var["name"]: var.get("value") for var in container["env"]}
    assert (env["ETCD_BACKUP_TO"], env["ETCD_BACKUP_RECIPIENT"]) == ("s3://b/prod", "age1x")
    assert container["envFrom"] == [{"secretRef": {"name": secret}}]
    assert "12345" not in str(container)
    created = [
        manifest["stringData"] for (kind, _), manifest in rendered.items() if kind == "Secret"
    ]
    assert created == ([] if secret == "mine" else [{"AWS_SECRET_ACCESS_KEY": "12345"}])


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("backup.existingSecret=a", "without backup.to"),
        ("backup.to=file:///data/backups", "must be a bucket"),
        ("backup.to=s3://b,backup.existingSecret=a,backup.credentials.A=b", "not both"),
    ],
)
def test_chart_rejects_invalid_backup_settings(settings: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        render_chart("db", "--set", settings)


def test_manifests_agree_on_labels_and_ports(manifests: list[dict[str, Any]]) -> None:
    (stateful_set,) = (
        manifest["spec"] for manifest in manifests if manifest["kind"] == "StatefulSet"
    )
    labels = stateful_set["template"]["metadata"]["labels"]
    (container,) = stateful_set["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    names = {
        manifest["metadata"]["name"] for manifest in manifests if manifest["kind"] == "Service"
    }
    assert stateful_set["serviceName"] in names
    for manifest in manifests:
        spec = manifest["spec"]
        selector = spec.get("selector") or spec["podSelector"]
        assert selector.get("matchLabels", selector) == labels
        if manifest["kind"] == "Service":
            assert {port["name"]: port["port"] for port in spec["ports"]}.items() <= ports.items()
