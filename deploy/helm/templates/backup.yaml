{{- with .Values.backup }}
{{- if and (not .to) (or .recipient .existingSecret .credentials) }}
{{- fail "the settings for backups have no effect without backup.to" }}
{{- end }}
{{- if hasPrefix "file:" .to }}
{{- fail "backup.to must be a bucket, because the pods do not share a directory" }}
{{- end }}
{{- if and .existingSecret .credentials }}
{{- fail "set either backup.existingSecret or backup.credentials, not both" }}
{{- end }}
{{- with .credentials }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $.Release.Name }}-backup
stringData:
  {{- range $name, $value := . }}
  {{ $name }}: {{ quote $value }}
  {{- end }}
{{- end }}
{{- end }}
