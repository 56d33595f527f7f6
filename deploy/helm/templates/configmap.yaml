apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvorum.fullname" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- include "kvorum.config" . | nindent 4 }}
