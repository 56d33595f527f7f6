apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # none is ready before a majority runs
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
        podAntiAffinity: # two members on a machine would be lost together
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
              own=http://$HOSTNAME.{{ .Release.Name }}:2380
              export ETCDCTL_ENDPOINTS=http://{{ .Release.Name }}-client:2379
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
            - { name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(HOSTNAME).{{ .Release.Name }}:2379" }
            - { name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(HOSTNAME).{{ .Release.Name }}:2380" }
            - name: ETCD_INITIAL_CLUSTER
              value: "{{ range $n := until (int .Values.replicas) }}{{ if $n }},{{ end }}{{ $.Release.Name }}-{{ $n }}=http://{{ $.Release.Name }}-{{ $n }}.{{ $.Release.Name }}:2380{{ end }}"
            - { name: ETCD_AUTO_COMPACTION_RETENTION, value: {{ .Values.retention | quote }} }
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
# By its names the members find each other, before they are ready.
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
# Work on the machines may take one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: {{ .Release.Name }} } }
---
# Members speak without TLS here, so nobody else may speak with them as one.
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
