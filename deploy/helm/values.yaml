# docs/operations/kubernetes.md has the commands. Each pod runs `kvorum up --instances`, which creates, repairs
# and resizes the cluster with the same protocol as `embed.join`.
#
# If the release's name does not contain "kvorum", all names start with RELEASE-kvorum, and so must the names
# in the certificate. In an upgrade, a new pod becomes ready once the others can reach it, which takes as long
# as DNS caches its old address, typically 30 seconds.

image:
  repository: registry.example/kvorum # build deploy/Containerfile, and push it to your registry
  tag: "" # the chart's appVersion if empty
  pullPolicy: IfNotPresent
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

# The chart refuses to lower both of these at once, but cannot check that under Argo CD or `helm template`.
# If too few pods remain for a majority, they wait until you bring the others back. The volumes of removed pods
# stay until you delete them. Roll back a growth only if `kvorumctl member list` shows none of the new pods.
#
# With one member, each restart is an outage, and spare pods are not ready until DNS has the member's new address.
# Growing from one member is an outage, too, if DNS needs more than a minute for the new pods' names.
replicaCount: 3 # the number of pods. 3 survive one failure, and 5 survive two
members: 0 # how many of the pods store data and vote, or 0 for all. To shrink, lower this first
create: true # whether the pods may create or restore a cluster if all their volumes are empty

# The pods derive their CA and the key for backups from this secret. Never give it to clients.
clusterSecret:
  existingSecret: "" # generated if empty
  existingSecretKey: secret
auth:
  enabled: true # set false only if every pod that can reach the Service may have full access
  # If the pods restore a backup in a new release, root gets this release's password.
  rootPassword: "" # generated if this and existingSecret are empty. After a change, restart the pods
  existingSecret: ""
  existingSecretPasswordKey: password
tls: # for clients. Set one of these
  existingSecret: "" # a Secret with tls.crt and tls.key
  plainHttp: false # whether clients send their passwords and data unencrypted
backup:
  to: "" # such as s3://bucket/prefix. Requires clusterSecret.existingSecret
  restoreFrom: "" # the archive to restore if all volumes are empty, usually the same one
  # true encrypts with a key from the cluster's secret, and false stops that. Otherwise, the last choice applies.
  encrypt: null
  existingSecret: "" # a Secret with variables such as AWS_SECRET_ACCESS_KEY

config: {} # settings for `kvorum --config-file`, such as quota-backend-bytes: 4294967296
extraEnv: []

persistence: # Kubernetes does not let an upgrade change these
  size: 10Gi
  storageClass: "" # the default class if empty
resources: # request more CPU for real traffic. A memory limit must be at least 512Mi
  requests: { cpu: 100m, memory: 512Mi }

podAntiAffinityPreset: soft # soft prefers a separate node for each pod, and hard requires it
affinity: {} # a podAntiAffinity here replaces the preset
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

service:
  annotations: {}
serviceAccount:
  create: true
  name: ""
  annotations: {}
podMonitor: # requires the Prometheus Operator. The metrics are on port 2381
  enabled: false
  labels: {}
  interval: 30s

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch # otherwise, each start makes private files readable by the group
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
