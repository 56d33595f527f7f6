"""etcd's requests and responses."""

from kvorum._wire.pb.etcdserverpb import *  # noqa: F403
