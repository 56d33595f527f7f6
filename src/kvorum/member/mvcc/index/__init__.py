"""The key index, which maps each key to its revisions, like etcd's treeIndex."""
