"""The manifests, held against the schemas of Kubernetes. tests/interop runs their script."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from kubernetes_validate import validate

from tests.harness.project import ROOT

MANIFESTS: Final = ROOT / "deploy" / "kubernetes.yaml"
VERSIONS: Final = ("1.30", "1.37")


@pytest.fixture(scope="module")
def manifests() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(MANIFESTS.read_text()))


@pytest.mark.parametrize("version", VERSIONS)
def test_kubernetes_knows_every_field(manifests: list[dict[str, Any]], version: str) -> None:
    for manifest in manifests:
        validate(manifest, version, strict=True)


def rendered(name: str, *settings: str) -> dict[tuple[str, str], dict[str, Any]]:
    """What the chart makes, by kind and name."""
    helm = Path(sys.executable).with_name("helm")
    command = [str(helm), "template", name, str(MANIFESTS.with_name("helm")), *settings]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return by_name(yaml.safe_load_all(done.stdout))


def by_name(manifests: Iterable[dict[str, Any]]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(each["kind"], each["metadata"]["name"]): each for each in manifests}


def test_the_chart_makes_the_same_manifests(manifests: list[dict[str, Any]]) -> None:
    assert rendered("kvorum") == by_name(manifests)


def test_the_chart_s_settings_arrive() -> None:
    settings = "image=a/b,replicas=1,settings.ETCD_LOG_LEVEL=warn,storageClass=fast"
    made = rendered("db", "--set", settings)
    for manifest in made.values():
        validate(manifest, VERSIONS[-1], strict=True)
    spec = made["StatefulSet", "db"]["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    env = {each["name"]: each.get("value") for each in container["env"]}
    assert (container["image"], env["ETCD_LOG_LEVEL"]) == ("a/b", "warn")
    assert env["ETCD_INITIAL_CLUSTER"] == "db-0=http://db-0.db:2380"
    assert "http://db-client:2379" in container["args"][0]
    assert spec["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"


@pytest.mark.parametrize(
    ("setting", "secret"),
    [("credentials.AWS_SECRET_ACCESS_KEY=12345", "db-backup"), ("existingSecret=mine", "mine")],
)
def test_credentials_for_backups_come_from_a_secret(setting: str, secret: str) -> None:
    made = rendered("db", "--set", f"backup.to=s3://b/prod,backup.recipient=age1x,backup.{setting}")
    for manifest in made.values():
        validate(manifest, VERSIONS[-1], strict=True)
    (container,) = made["StatefulSet", "db"]["spec"]["template"]["spec"]["containers"]
    env = {each["name"]: each.get("value") for each in container["env"]}
    assert (env["ETCD_BACKUP_TO"], env["ETCD_BACKUP_RECIPIENT"]) == ("s3://b/prod", "age1x")
    assert container["envFrom"] == [{"secretRef": {"name": secret}}]
    assert "12345" not in str(container)
    created = [each["stringData"] for (kind, _), each in made.items() if kind == "Secret"]
    assert created == ([] if secret == "mine" else [{"AWS_SECRET_ACCESS_KEY": "12345"}])


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("backup.existingSecret=a", "without backup.to"),
        ("backup.to=file:///data/backups", "must be a bucket"),
        ("backup.to=s3://b,backup.existingSecret=a,backup.credentials.A=b", "not both"),
    ],
)
def test_the_chart_refuses_backups_that_would_not_work(settings: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        rendered("db", "--set", settings)


def test_the_parts_mean_the_same_pods_and_ports(manifests: list[dict[str, Any]]) -> None:
    (pods,) = (each["spec"] for each in manifests if each["kind"] == "StatefulSet")
    labels = pods["template"]["metadata"]["labels"]
    (container,) = pods["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    names = {each["metadata"]["name"] for each in manifests if each["kind"] == "Service"}
    assert pods["serviceName"] in names
    for manifest in manifests:
        spec = manifest["spec"]
        selector = spec.get("selector") or spec["podSelector"]
        assert selector.get("matchLabels", selector) == labels
        if manifest["kind"] == "Service":
            assert {port["name"]: port["port"] for port in spec["ports"]}.items() <= ports.items()
