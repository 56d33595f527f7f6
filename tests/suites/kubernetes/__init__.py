"""Runs a real Kubernetes control plane on Kvorum while leaders are killed: ``make kubernetes``.

Not covered: several nodes or API servers, failures of the store while pods are running, most
controllers and their leader election, other versions of Kubernetes, its conformance suite, large or
long-lived clusters, the expiry of Events, encryption at rest, the autopilot, users and roles,
installers such as kubeadm and k3s, and migrating, upgrading or restoring the store under a running
control plane.
"""
