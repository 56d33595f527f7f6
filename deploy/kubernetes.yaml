# Three members, as many as you scale it to later: kubectl apply -f deploy/kubernetes.yaml
# No test has a cluster of Kubernetes. tests/e2e/deploy holds this against its schemas, and
# runs the script below in networks of their own.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
spec:
  serviceName: kvorum
  replicas: 3
  podManagementPolicy: Parallel # none is ready before a majority runs
  selector: { matchLabels: { app: kvorum } }
  template:
    metadata:
      labels: { app: kvorum }
    spec:
      affinity:
        podAntiAffinity: # two members on a machine would be lost together
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: kvorum } }
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: kvorum
          image: kvorum # made by deploy/Containerfile: put your registry before it
          command: [sh, -euc]
          args:
            - |
              own=http://$HOSTNAME.kvorum:2380
              export ETCDCTL_ENDPOINTS=http://kvorum-client:2379
              # The cluster's line on this member: empty if there is none, an error if nobody answers.
              line() {
                all=$(kvorumctl member list) || return 1
                echo "$all" | grep -F ", $own, " || true
              }

              # The first ones begin the cluster. Later ones, and one that has lost its disk, join as learners.
              if [ ! -d "$ETCD_DATA_DIR/member" ] && known=$(line); then
                case $known in
                  *", $HOSTNAME, $own, , "*) ;; # it is one of them, and has never run
                  *)
                    [ -z "$known" ] || kvorumctl member remove "${known%%,*}"
                    # Refused while another one joins, or the cluster is short of members.
                    until added=$(kvorumctl member add "$HOSTNAME" --learner --peer-urls="$own"); do sleep 5; done
                    set -a
                    eval "$(echo "$added" | grep ^ETCD_)"
                    ;;
                esac
              fi

              # A learner gets its vote as soon as it has all data.
              vote() {
                known=$(line) && [ -n "$known" ] || return 1
                case $known in *", true") kvorumctl member promote "${known%%,*}" ;; esac
              }
              (until vote; do sleep 5; done) >/dev/null 2>&1 &

              exec kvorum
          env:
            - name: HOSTNAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: ETCD_NAME, value: $(HOSTNAME) }
            - { name: ETCD_DATA_DIR, value: /data/data }
            - { name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379" }
            - { name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380" }
            - { name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381" } # answers before there is a majority
            - { name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(HOSTNAME).kvorum:2379" }
            - { name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(HOSTNAME).kvorum:2380" }
            - name: ETCD_INITIAL_CLUSTER
              value: kvorum-0=http://kvorum-0.kvorum:2380,kvorum-1=http://kvorum-1.kvorum:2380,kvorum-2=http://kvorum-2.kvorum:2380
            - { name: ETCD_AUTO_COMPACTION_RETENTION, value: 1h }
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          startupProbe: # a member that joins, or reads a large database, may take ten minutes
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            timeoutSeconds: 5
          resources:
            requests: { cpu: 500m, memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
# By its names the members find each other, before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: kvorum }
  ports:
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }
---
# For clients: any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-client
spec:
  selector: { app: kvorum }
  ports:
    - { name: client, port: 2379 }
---
# Work on the machines may take one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: kvorum } }
---
# Members speak without TLS here, so nobody else may speak with them as one.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvorum
spec:
  podSelector: { matchLabels: { app: kvorum } }
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: client }, { port: metrics }]
    - ports: [{ port: peer }]
      from: [{ podSelector: { matchLabels: { app: kvorum } } }]
