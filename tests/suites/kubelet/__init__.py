"""Runs the Helm chart and the manifests on a real Kubernetes node: ``make kubelet``."""
