image: kvorum # made by deploy/Containerfile: put your registry before it
replicas: 3 # at the beginning. Scale the StatefulSet later on, see deploy/README.md
storage: 10Gi
storageClass: "" # that of the cluster, if not given
retention: 1h # so much history is kept
cpu: 500m
memory: 512Mi
settings: {} # ETCD_QUOTA_BACKEND_BYTES: "8589934592", and all others of the member
backup:
  to: "" # such as s3://bucket/folder. Backups are off without it
  recipient: "" # a public age key, to encrypt the backups
  existingSecret: "" # the name of a Secret with variables such as AWS_SECRET_ACCESS_KEY
  credentials: {} # or the variables themselves, from which the chart creates a Secret
