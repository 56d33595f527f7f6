apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # no pod is ready until a majority is running
  selector: { matchLabels: { app: {{ .Release.Name }} } }
  template:
    metadata:
      labels: { app: {{ .Release.Name }} }
      {{- with .Values.backup.credentials }}
      annotations: # members read their credentials only when they start
        checksum/backup: {{ toJson . | sha256sum | quote }}
      {{- end }}
    spec:
      affinity:
        podAntiAffinity: # two members on the same node would fail together
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: {{ .Release.Name }} } }
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: kvorum
          image: {{ .Values.image }}
          command: [sh, -euc]
          args:
            - |
              peer_url=http://$HOSTNAME.{{ .Release.Name }}:2380
              export ETCDCTL_ENDPOINTS=http://{{ .Release.Name }}-client:2379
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
            - { name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(HOSTNAME).{{ .Release.Name }}:2379" }
            - { name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(HOSTNAME).{{ .Release.Name }}:2380" }
            - name: ETCD_INITIAL_CLUSTER
              value: "{{ range $n := until (int .Values.replicas) }}{{ if $n }},{{ end }}{{ $.Release.Name }}-{{ $n }}=http://{{ $.Release.Name }}-{{ $n }}.{{ $.Release.Name }}:2380{{ end }}"
            - { name: ETCD_AUTO_COMPACTION_RETENTION, value: {{ .Values.retention | quote }} }
            {{- with .Values.rootSecret }}
            - name: ETCDCTL_USER
              valueFrom: { secretKeyRef: { name: {{ quote . }}, key: ETCDCTL_USER } }
            {{- end }}
            {{- with .Values.backup.to }}
            - { name: ETCD_BACKUP_TO, value: {{ quote . }} }
            {{- end }}
            {{- with .Values.backup.recipient }}
            - { name: ETCD_BACKUP_RECIPIENT, value: {{ quote . }} }
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          {{- if or .Values.backup.existingSecret .Values.backup.credentials }}
          envFrom:
            - secretRef: { name: {{ .Values.backup.existingSecret | default (print .Release.Name "-backup") | quote }} }
          {{- end }}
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
            requests: { cpu: {{ .Values.cpu }}, memory: {{ .Values.memory }} }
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
        {{- with .Values.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage }} } }
---
# Provides the DNS names that members use to find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }} }
  ports:
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }
---
# For clients: any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
spec:
  selector: { app: {{ .Release.Name }} }
  ports:
    - { name: client, port: 2379 }
---
# Node maintenance may evict only one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: {{ .Release.Name }} } }
---
# Peer traffic does not use TLS here, so only members may connect to the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector: { matchLabels: { app: {{ .Release.Name }} } }
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: client }, { port: metrics }]
    - ports: [{ port: peer }]
      from: [{ podSelector: { matchLabels: { app: {{ .Release.Name }} } } }]
