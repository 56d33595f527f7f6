image: kvorum # built from deploy/Containerfile; prefix it with your registry
replicas: 3 # the initial size. To scale the StatefulSet later, see deploy/README.md
storage: 10Gi
storageClass: "" # empty for the cluster's default
retention: 1h # how much history to keep
cpu: 500m
memory: 512Mi
settings: {} # any member settings, such as ETCD_QUOTA_BACKEND_BYTES: "8589934592"
rootSecret: "" # once authentication is on: a Secret with ETCDCTL_USER=root:PASSWORD, so that pods can join
backup:
  to: "" # such as s3://bucket/prefix. If empty, backups are disabled
  recipient: "" # a public age key, to encrypt the backups
  existingSecret: "" # the name of a Secret with variables such as AWS_SECRET_ACCESS_KEY
  credentials: {} # or the variables themselves, from which the chart creates a Secret
