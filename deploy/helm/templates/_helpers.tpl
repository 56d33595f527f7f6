{{- define "kvorum.name" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{/* A StatefulSet whose name has more than 52 characters cannot create pods. */}}
{{- define "kvorum.fullname" -}}
{{- $name := include "kvorum.name" . }}
{{- $default := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) }}
{{- .Values.fullnameOverride | default $default | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "kvorum.labels" -}}
app.kubernetes.io/name: {{ include "kvorum.name" . | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "kvorum.members" -}}
{{ .Values.members | default .Values.replicaCount }}
{{- end }}

{{- define "kvorum.scheme" -}}
{{ empty .Values.tls.existingSecret | ternary "http" "https" }}
{{- end }}

{{- define "kvorum.clusterSecretName" -}}
{{ .Values.clusterSecret.existingSecret | default (print (include "kvorum.fullname" .) "-cluster") }}
{{- end }}

{{- define "kvorum.rootSecretName" -}}
{{ .Values.auth.existingSecret | default (print (include "kvorum.fullname" .) "-root") }}
{{- end }}

{{- define "kvorum.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "kvorum.fullname" .) "default") }}
{{- end }}

{{/* The settings on which the Service and the PodMonitor depend. */}}
{{- define "kvorum.listeners" -}}
listen-client-urls: {{ include "kvorum.scheme" . }}://0.0.0.0:2379
listen-metrics-urls: http://0.0.0.0:2381
{{- if .Values.tls.existingSecret }}
client-transport-security: { cert-file: /etc/kvorum-tls/tls.crt, key-file: /etc/kvorum-tls/tls.key }
{{- end }}
{{- end }}

{{- define "kvorum.config" -}}
{{ merge (include "kvorum.listeners" . | fromYaml) .Values.config | toYaml }}
{{- end }}

{{- define "kvorum.antiAffinity" -}}
{{- $selector := dict "matchLabels" (include "kvorum.labels" . | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector | toJson }}
{{- if eq .Values.podAntiAffinityPreset "hard" }}
requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
{{- else }}
preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ $term }} }]
{{- end }}
{{- end }}

{{/*
A Secret that lasts as long as the volumes. Without a value, it keeps its current one, or gets a random one.
It stays in the release when it is no longer needed, because Helm 3 could not roll back otherwise.
*/}}
{{- define "kvorum.secret" -}}
{{- $name := printf "%s-%s" (include "kvorum.fullname" .root) .suffix -}}
{{- $secret := lookup "v1" "Secret" .root.Release.Namespace $name -}}
{{- $current := dig "data" .key "" $secret -}}
{{- $labels := pick (dig "metadata" "labels" dict $secret) "app.kubernetes.io/name" "app.kubernetes.io/instance" -}}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret -}}
{{- $isOwn := and (eq $owner .root.Release.Name) (deepEqual $labels (include "kvorum.labels" .root | fromYaml)) -}}
{{- if or .isNeeded $isOwn -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "kvorum.labels" .root | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
data:
  {{ .key }}: {{ coalesce (b64enc .value) $current (randAlphaNum 40 | b64enc) | quote }}
{{- end }}
{{- end }}
