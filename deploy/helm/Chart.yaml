# helm install kvorum deploy/helm --set image=registry.example/kvorum
# tests/e2e/deploy checks that the default values render to deploy/kubernetes.yaml. No test installs it.
apiVersion: v2
name: kvorum
description: A strongly consistent, replicated key-value store with etcd's API
type: application
version: 1.0.0-rc1
appVersion: 1.0.0rc1
