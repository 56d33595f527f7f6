"""Determines which release of etcd the cluster and its files are compatible with.

`manager` reacts to changes of the cluster version, which `cluster_version` decides and `downgrade`
lowers. `storage_version` adapts the database to it.
"""
