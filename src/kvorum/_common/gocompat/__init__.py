"""Parses and formats values as Go does, so that input and output match etcd's."""
