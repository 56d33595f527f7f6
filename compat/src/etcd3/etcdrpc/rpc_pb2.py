"""etcd's requests and responses."""

from kvorum.common.pb.etcdserverpb import *  # noqa: F403
