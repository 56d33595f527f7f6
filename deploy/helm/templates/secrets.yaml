{{- if not .Values.clusterSecret.existingSecret }}
---
{{ include "kvorum.secret" (dict "root" . "name" (include "kvorum.clusterSecretName" .) "key" .Values.clusterSecret.existingSecretKey "value" "") }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
---
{{ include "kvorum.secret" (dict "root" . "name" (include "kvorum.rootSecretName" .) "key" .Values.auth.existingSecretPasswordKey "value" .Values.auth.rootPassword) }}
{{- end }}
