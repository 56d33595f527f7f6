"""``kvorumutl``: works on backups and data directories of etcd and of Kvorum."""
