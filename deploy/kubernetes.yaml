# A three-member cluster that you can scale later: kubectl apply -f deploy/kubernetes.yaml
# Not tested on a real Kubernetes cluster. tests/e2e/deploy validates this file against the schemas, and
# runs the script below in separate network namespaces.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
spec:
  serviceName: kvorum
  replicas: 3
  podManagementPolicy: Parallel # no pod is ready until a majority is running
  selector: { matchLabels: { app: kvorum } }
  template:
    metadata:
      labels: { app: kvorum }
    spec:
      affinity:
        podAntiAffinity: # two members on the same node would fail together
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
          image: kvorum # built from deploy/Containerfile; prefix it with your registry
          command: [sh, -euc]
          args:
            - |
              peer_url=http://$HOSTNAME.kvorum:2380
              export ETCDCTL_ENDPOINTS=http://kvorum-client:2379
              # Print this member's line of the member list, if any. Fail if no member responds.
              find_member() {
                all=$(kvorumctl member list) || return 1
                echo "$all" | grep -F ", $peer_url, " || true
              }

              # The initial members bootstrap the cluster. New members, and any that lost their disk, join as learners.
              if [ ! -d "$ETCD_DATA_DIR/member/wal" ] && [ ! -f "$ETCD_DATA_DIR/member/manifest" ] && member=$(find_member); then
                case $member in
                  *", $HOSTNAME, $peer_url, , "*) ;; # an initial member that has never started
                  *)
                    [ -z "$member" ] || kvorumctl member remove "${member%%,*}"
                    # This fails while another member is joining, or while too few members are up.
                    until added=$(kvorumctl member add "$HOSTNAME" --learner --peer-urls="$peer_url"); do sleep 5; done
                    set -a
                    eval "$(echo "$added" | grep ^ETCD_)"
                    ;;
                esac
              fi

              # Promote a learner as soon as it has caught up.
              promote() {
                member=$(find_member) && [ -n "$member" ] || return 1
                case $member in *", true") kvorumctl member promote "${member%%,*}" ;; esac
              }
              (until promote; do sleep 5; done) >/dev/null 2>&1 &

              kvorum &
              server=$!
              trap 'kill $server; wait $server; exit' TERM INT
              wait $server && exit || code=$?

              # Exit code 3 means that the log is lost. Only a majority can respond without this member, and it
              # has all data. So move the files aside, and join as a new member after the restart.
              if [ "$code" = 3 ] && member=$(find_member); then
                [ -z "$member" ] || kvorumctl member remove "${member%%,*}"
                mv --backup=numbered -T "$ETCD_DATA_DIR/member" "$ETCD_DATA_DIR/member.damaged"
              fi
              exit "$code"
          env:
            - name: HOSTNAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: ETCD_NAME, value: $(HOSTNAME) }
            - { name: ETCD_DATA_DIR, value: /data/data }
            - { name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379" }
            - { name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380" }
            - { name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381" } # responds even without a quorum
            - { name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(HOSTNAME).kvorum:2379" }
            - { name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(HOSTNAME).kvorum:2380" }
            - name: ETCD_INITIAL_CLUSTER
              value: kvorum-0=http://kvorum-0.kvorum:2380,kvorum-1=http://kvorum-1.kvorum:2380,kvorum-2=http://kvorum-2.kvorum:2380
            - { name: ETCD_AUTO_COMPACTION_RETENTION, value: 1h }
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          startupProbe: # allow ten minutes to join or to load a large database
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
# Provides the DNS names that members use to find each other, even before they are ready.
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
# Node maintenance may evict only one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: kvorum } }
---
# Peer traffic does not use TLS here, so only members may connect to the peer port.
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
