"""etcd's requests and responses."""

from kvorum.pb.etcdserverpb import *  # noqa: F403
