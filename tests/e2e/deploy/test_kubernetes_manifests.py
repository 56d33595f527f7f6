"""Render the Helm chart, and validate the manifests. `make kubelet` runs them on a real node."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from kubernetes_validate import validate

from harness.user_project import ROOT

CHART: Final = ROOT / "deploy" / "helm"
STATIC_MANIFEST: Final = ROOT / "deploy" / "kubernetes.yaml"
HELM: Final = Path(sys.executable).with_name("helm")
KUBERNETES_VERSIONS: Final = ("1.30", "1.37")
OWN_SECRETS: Final = "clusterSecret.existingSecret=kvorum-cluster,auth.existingSecret=kvorum-root"
TLS_VALUES: Final = {"tls": {"existingSecret": "kvorum-tls"}}

Manifests = dict[str, Any]


def parse_manifests(text: str) -> Manifests:
    """Return the manifests by ``kind/name``."""
    manifests = list(filter(None, yaml.safe_load_all(text)))
    by_name = {f"{one['kind']}/{one['metadata']['name']}": one for one in manifests}
    assert len(by_name) == len(manifests), "two resources have the same name"
    return by_name


def render(
    settings: str = "",
    *,
    values: dict[str, Any] | None = None,
    release: str = "kvorum",
    chart: Path = CHART,
) -> Manifests:
    command = [str(HELM), "template", release, str(chart), f"--set={settings}", "--values=-"]
    text = yaml.safe_dump(TLS_VALUES | (values or {}))
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return parse_manifests(result.stdout)


def get_pod(manifests: Manifests) -> Any:
    return manifests["StatefulSet/kvorum"]["spec"]["template"]


def get_flags(manifests: Manifests) -> dict[str, str]:
    (container,) = get_pod(manifests)["spec"]["containers"]
    return dict(argument.partition("=")[::2] for argument in container["args"])


@pytest.mark.parametrize("version", KUBERNETES_VERSIONS)
def test_manifests_match_kubernetes_schemas(version: str) -> None:
    for path in (STATIC_MANIFEST, *ROOT.glob("examples/kubernetes_*.yaml")):
        for manifest in parse_manifests(path.read_text()).values():
            validate(manifest, version, strict=True)


def test_static_manifest_is_up_to_date() -> None:
    assert render(OWN_SECRETS) == parse_manifests(STATIC_MANIFEST.read_text()), "make generate"


def test_chart_applies_custom_values() -> None:
    scheduling = {
        "imagePullSecrets": [{"name": "registry"}],
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "high",
    }
    manifests = render(
        "image.repository=a/b,image.tag=c,podMonitor.enabled=true,tls.existingSecret=certificate,"
        "backup.to=s3://b/new,backup.restoreFrom=s3://b/old,backup.existingSecret=s3,"
        "clusterSecret.existingSecret=mine,persistence.storageClass=fast,podLabels.a=b,"
        "podAnnotations.a=b,podAntiAffinityPreset=hard,serviceAccount.annotations.a=b,"
        "service.annotations.a=b,extraEnv[0].name=A,extraEnv[0].value=b",
        values=scheduling,
    )
    monitor = manifests.pop("PodMonitor/kvorum")["spec"]
    for manifest in manifests.values():
        validate(manifest, KUBERNETES_VERSIONS[-1], strict=True)
    pod, flags = get_pod(manifests), get_flags(manifests)
    (container,) = pod["spec"]["containers"]
    assert scheduling.items() <= pod["spec"].items()
    assert monitor["selector"]["matchLabels"].items() < pod["metadata"]["labels"].items()
    assert container["image"] == "a/b:c"
    assert container["envFrom"] == [{"secretRef": {"name": "s3"}}]
    assert (flags["--backup-to"], flags["--restore-from"]) == ("s3://b/new", "s3://b/old")


@pytest.mark.parametrize(
    ("value", "expected"),
    [("true", ["--encrypt-backups"]), ("false", ["--no-encrypt-backups"]), ("null", [])],
)
def test_only_an_explicit_choice_changes_encryption(value: str, expected: list[str]) -> None:
    flags = get_flags(render(f"{OWN_SECRETS},backup.to=s3://b,backup.encrypt={value}"))
    assert [flag for flag in flags if "encrypt" in flag] == expected


def test_pods_have_full_dns_names() -> None:
    flags = get_flags(render("replicaCount=5,members=3,clusterDomain=corp"))
    suffix = "kvorum-headless.$(POD_NAMESPACE).svc.corp:2479"
    assert flags["--instances"].split(",") == [f"kvorum-{n}.{suffix}" for n in range(3)]
    assert flags["--advertise"] == f"$(POD_NAME).{suffix}"


def test_pods_restart_only_if_their_settings_change() -> None:
    default = get_pod(render())
    assert get_pod(render("replicaCount=5,members=3")) == default
    assert get_pod(render("config.log-level=warn")) != default


def test_generated_secrets_differ_and_survive_uninstall() -> None:
    manifests = render()
    cluster, root = manifests["Secret/kvorum-cluster"], manifests["Secret/kvorum-root"]
    assert cluster["data"]["secret"] != root["data"]["password"]
    for secret in (cluster, root):
        assert secret["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}


def test_chart_works_as_dependency(tmp_path: Path) -> None:
    parent = tmp_path / "shop"
    subprocess.run([HELM, "create", parent], check=True)
    shutil.copytree(CHART, parent / "charts" / "kvorum")
    manifests = render(values={"kvorum": TLS_VALUES}, release="shop", chart=parent)
    assert {"Service/shop", "Service/shop-kvorum"} <= manifests.keys()


def get_config(manifests: Manifests) -> Any:
    return yaml.safe_load(manifests["ConfigMap/kvorum"]["data"]["config.yaml"])


def test_clients_use_plain_http_only_by_choice() -> None:
    assert get_config(render())["listen-client-urls"].startswith("https://")
    plain = render(values={"tls": {"plainHttp": True}})
    assert get_config(plain)["listen-client-urls"].startswith("http://")
    # With --reuse-values, a release that was installed without the value does not get its default.
    for tls in ({}, {"plainHttp": None}):
        with pytest.raises(AssertionError, match=r"already use http://.* tls\.plainHttp=true"):
            render(values={"tls": tls})


def test_large_number_in_values_file_stays_whole() -> None:
    manifests = render(values={"config": {"quota-backend-bytes": 8 << 30}})
    assert "bytes: 8589934592\n" in manifests["ConfigMap/kvorum"]["data"]["config.yaml"]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("replicas=1", "replicas is not allowed"),
        ("replicaCount=2", "1, 3 or 5 members"),
        ("members=5", "replicaCount of at least 5"),
        ("auth.rootPassword=a,auth.existingSecret=b", "not both"),
        ("tls.plainHttp=true", "tls.plainHttp, not both"),
        ("config.client-transport-security.cert-file=a", "use tls.existingSecret"),
        ("backup.existingSecret=a", "without backup.to"),
        ("backup.encrypt=true", "backup.encrypt has no effect"),
        ("backup.to=file:///data/backups", "must be a bucket"),
        ("backup.to=s3://b", "require clusterSecret.existingSecret"),
        (f"{OWN_SECRETS},backup.restoreFrom=s3://b,create=false", "no effect with create=false"),
        ("config.listen-client-urls=http://a:1", "the chart sets it"),
    ],
)
def test_chart_rejects_invalid_values(settings: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        render(settings)
