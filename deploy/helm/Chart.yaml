# docs/operations/helm.md explains how to use this chart, and what has been tested.
apiVersion: v2
name: kvorum
description: A strongly consistent, replicated key-value store with etcd's API
type: application
version: 1.0.0-rc1
appVersion: 1.0.0rc1
