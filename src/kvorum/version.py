"""Kvorum's own version, and the etcd version whose behavior, files and protocol it supports."""

from typing import Final

VERSION: Final = "1.0.0rc2"
ETCD_VERSION: Final = "3.7.5"
MIN_CLUSTER_VERSION: Final = "3.0.0"
"""The initial cluster version if some members did not respond, as in etcd."""
