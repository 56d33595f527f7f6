{{- $name := include "kvorum.fullname" . }}
{{- $members := include "kvorum.members" . | int }}
{{- /* Clients learn these names. In another namespace, a short name could lead to another cluster. */}}
{{- $suffix := printf "%s-headless.$(POD_NAMESPACE).svc.%s:2479" $name .Values.clusterDomain }}
{{- $instances := list }}
{{- range until $members }}
{{- $instances = printf "%s-%d.%s" $name . $suffix | append $instances }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  annotations: { kvorum/members: {{ quote $members }} }
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ .Values.replicaCount }}
  podManagementPolicy: Parallel # no pod is ready until a majority is running
  selector:
    matchLabels: {{- include "kvorum.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "kvorum.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/config: {{ include "kvorum.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "kvorum.serviceAccountName" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named etcd would add variables that look like settings
      terminationGracePeriodSeconds: 40 # a handover and the last backup can take 28 seconds
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- $antiAffinity := .Values.affinity.podAntiAffinity | default (include "kvorum.antiAffinity" . | fromYaml) }}
      affinity: {{- set (deepCopy .Values.affinity) "podAntiAffinity" $antiAffinity | toYaml | nindent 8 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" "topologySpreadConstraints" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      containers:
        - name: kvorum
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - up
            - --instances={{ join "," $instances }}
            - --members={{ $members }}
            - --advertise=$(POD_NAME).{{ $suffix }}
            - --data-dir=/data
            - --config-file=/etc/kvorum/config.yaml
            - --listen-probes=0.0.0.0:2382
            {{- if not .Values.create }}
            - --no-create
            {{- end }}
            {{- if not .Values.auth.enabled }}
            - --no-auth
            {{- end }}
            {{- with .Values.backup.to }}
            - {{ print "--backup-to=" . | quote }}
            {{- end }}
            {{- with .Values.backup.restoreFrom }}
            - {{ print "--restore-from=" . | quote }}
            {{- end }}
            {{- if kindIs "bool" .Values.backup.encrypt }}
            - {{ ternary "--encrypt-backups" "--no-encrypt-backups" .Values.backup.encrypt }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: KVORUM_SECRET
              valueFrom:
                secretKeyRef:
                  name: {{ include "kvorum.clusterSecretName" . | quote }}
                  key: {{ quote .Values.clusterSecret.existingSecretKey }}
            {{- if .Values.auth.enabled }}
            - name: KVORUM_ROOT_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "kvorum.rootSecretName" . | quote }}
                  key: {{ quote .Values.auth.existingSecretPasswordKey }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: metrics, containerPort: 2381 }
            - { name: probes, containerPort: 2382 }
            - { name: internal, containerPort: 2479 }
            - { name: peer, containerPort: 2480 }
            - { name: status, containerPort: 2481 }
          livenessProbe:
            httpGet: { path: /livez, port: probes }
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: { path: /readyz, port: probes }
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /etc/kvorum }
            {{- if .Values.tls.existingSecret }}
            - { name: tls, mountPath: /etc/kvorum-tls }
            {{- end }}
      volumes:
        - { name: config, configMap: { name: {{ $name }} } }
        {{- with .Values.tls.existingSecret }}
        - { name: tls, secret: { secretName: {{ quote . }} } }
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ quote .Values.persistence.size }} } }
