{{- $auth := .Values.auth }}
{{ include "kvorum.secret" (dict "root" . "suffix" "cluster" "key" "secret" "value" "" "isNeeded" (not .Values.clusterSecret.existingSecret)) }}
---
{{ include "kvorum.secret" (dict "root" . "suffix" "root" "key" "password" "value" $auth.rootPassword "isNeeded" (and $auth.enabled (not $auth.existingSecret))) }}
