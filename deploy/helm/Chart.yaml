# docs/operations/kubernetes.md explains how to use this chart. It has only been tested on a single node.
apiVersion: v2
name: kvorum
description: A strongly consistent, replicated key-value store with etcd's API
type: application
version: 1.0.0-rc2
appVersion: 1.0.0rc2
