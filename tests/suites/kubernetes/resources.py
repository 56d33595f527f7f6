"""The resource types that the workload writes, and the contents of their objects."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple

NAMESPACE: Final = "workload"
EVENTS_NAMESPACE: Final = "workload-events"
"""Keeps our events apart from those that the controllers write."""
PODS_PATH: Final = f"/api/v1/namespaces/{NAMESPACE}/pods"
PAYLOAD_SIZES_BYTES: Final = (500, 4_000, 10_000)
"""The typical sizes of a lease, a small pod and a node."""

WIDGET_DEFINITION: Final = {
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {
                        "type": "object",
                        "x-kubernetes-preserve-unknown-fields": True,
                    }
                },
            }
        ],
    },
}


class Resource(NamedTuple):
    name: str
    api_path: str
    make_body: Callable[[str, Random], dict[str, Any]]
    cached: bool
    """Whether the API server's watch cache serves lists and watches, instead of the store."""
    write_interval_seconds: float = 0.05
    max_objects: int = 40
    page_size: int = 5
    namespace: str = NAMESPACE

    @property
    def path(self) -> str:
        return f"{self.api_path}/namespaces/{self.namespace}/{self.name}"


def _make_config_map(name: str, rng: Random) -> dict[str, Any]:
    return {"data": {name: rng.randbytes(rng.choice(PAYLOAD_SIZES_BYTES) // 2).hex()}}


def _make_widget(name: str, rng: Random) -> dict[str, Any]:
    return {"apiVersion": "example.com/v1", "kind": "Widget", **_make_config_map(name, rng)}


def _make_event(name: str, rng: Random) -> dict[str, Any]:
    subject = {"kind": "Pod", "namespace": EVENTS_NAMESPACE, "name": name}
    return {"involvedObject": subject, "message": rng.randbytes(100).hex()}


def _make_deployment(name: str, rng: Random) -> dict[str, Any]:
    labels = {"app": name}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    replicas = rng.randint(1, 3)
    return {"spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}}


DEPLOYMENTS: Final = Resource(
    "deployments",
    "/apis/apps/v1",
    _make_deployment,
    cached=True,
    write_interval_seconds=0.5,  # each write causes about ten more by the controllers
    max_objects=8,
    page_size=2,
)
RESOURCES: Final = (
    Resource("configmaps", "/api/v1", _make_config_map, cached=False),
    Resource("events", "/api/v1", _make_event, cached=False, namespace=EVENTS_NAMESPACE),
    Resource("widgets", "/apis/example.com/v1", _make_widget, cached=True),
    DEPLOYMENTS,
)
