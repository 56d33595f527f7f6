{{- /* Refuses mistakes that values.schema.json cannot describe or explain. */}}
{{- $pods := int .Values.replicaCount }}
{{- $members := include "kvorum.members" . | int }}
{{- if not (has $members (list 1 3 5)) }}
{{- fail (printf "a cluster must have 1, 3 or 5 members, not %d: change replicaCount or members" $members) }}
{{- end }}
{{- if gt $members $pods }}
{{- fail (printf "members=%d requires a replicaCount of at least %d" $members $members) }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvorum.fullname" .) }}
{{- $current := dig "metadata" "annotations" "kvorum/members" .spec.replicas . | int }}
{{- if lt $pods $current }}
{{- fail (printf "the cluster has %d members, so replicaCount=%d could cost it its majority: first upgrade with replicaCount=%d,members=%d, wait until all pods are ready, and then lower replicaCount" $current $pods $current $members) }}
{{- end }}
{{- $isObserved := eq (int .status.observedGeneration) (int .metadata.generation) }}
{{- $finished := min (int .status.updatedReplicas) (int .status.readyReplicas) }}
{{- if and (lt $pods (int .spec.replicas)) (or (not $isObserved) (lt $finished (int .spec.replicas))) }}
{{- fail (printf "the pods to remove may still be members: before you lower replicaCount, wait for `kubectl rollout status statefulset/%s`" .metadata.name) }}
{{- end }}
{{- else }}
{{- /* The pods only ask the listed instances for data, so they would not notice these volumes. */}}
{{- $prefix := printf "data-%s-" (include "kvorum.fullname" .) }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $claim := .metadata.name }}
{{- $labels := .metadata.labels | default dict }}
{{- $isOwn := deepEqual (pick $labels "app.kubernetes.io/name" "app.kubernetes.io/instance") (include "kvorum.labels" $ | fromYaml) }}
{{- $isListed := and (regexMatch (printf "^%s[0-9]+$" $prefix) $claim) (lt (trimPrefix $prefix $claim | int) $members) }}
{{- if and $isOwn $.Values.create (not $isListed) }}
{{- fail (printf "%s may have this cluster's data, but no member would use it: keep the previous size and name, set create=false, or delete that claim if you no longer need it" $claim) }}
{{- end }}
{{- end }}
{{- end }}

{{- if and (not .Values.clusterSecret.existingSecret) (ne .Values.clusterSecret.existingSecretKey "secret") }}
{{- fail "clusterSecret.existingSecretKey requires clusterSecret.existingSecret" }}
{{- end }}
{{- if and (not .Values.auth.existingSecret) (ne .Values.auth.existingSecretPasswordKey "password") }}
{{- fail "auth.existingSecretPasswordKey requires auth.existingSecret" }}
{{- end }}

{{- with .Values.tls }}
{{- if and .existingSecret .plainHttp }}
{{- fail "set either tls.existingSecret or tls.plainHttp, not both" }}
{{- end }}
{{- if not (or .existingSecret .plainHttp) }}
{{- fail "clients would send their passwords and data unencrypted: set tls.existingSecret to a Secret with a certificate, and connect with https://. If clients of this release already use http://, or the network is encrypted, set tls.plainHttp=true instead" }}
{{- end }}
{{- end }}

{{- with .Values.auth }}
{{- if and .rootPassword .existingSecret }}
{{- fail "set either auth.rootPassword or auth.existingSecret, not both" }}
{{- end }}
{{- end }}

{{- with .Values.backup }}
{{- if and .existingSecret (not (or .to .restoreFrom)) }}
{{- fail "backup.existingSecret has no effect without backup.to or backup.restoreFrom" }}
{{- end }}
{{- if and .encrypt (not .to) }}
{{- fail "backup.encrypt has no effect without backup.to" }}
{{- end }}
{{- if or (hasPrefix "file:" .to) (hasPrefix "file:" .restoreFrom) }}
{{- fail "the archive for backups must be a bucket, because the pods do not share a directory" }}
{{- end }}
{{- if and (or .to .restoreFrom) (not $.Values.clusterSecret.existingSecret) }}
{{- fail "backups require clusterSecret.existingSecret, because a restore needs the same secret: keep a copy of it outside Kubernetes" }}
{{- end }}
{{- if and .restoreFrom (not $.Values.create) }}
{{- fail "backup.restoreFrom has no effect with create=false" }}
{{- end }}
{{- end }}

{{- if hasKey .Values.config "client-transport-security" }}
{{- fail "remove config.client-transport-security, and use tls.existingSecret" }}
{{- end }}
{{- range $key, $_ := include "kvorum.listeners" . | fromYaml }}
{{- if hasKey $.Values.config $key }}
{{- fail (printf "remove config.%s, because the chart sets it" $key) }}
{{- end }}
{{- end }}
