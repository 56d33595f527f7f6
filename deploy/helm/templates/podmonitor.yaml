{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvorum.fullname" . }}
  labels: {{- merge (include "kvorum.labels" . | fromYaml) .Values.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvorum.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - { port: metrics, interval: {{ quote .Values.podMonitor.interval }} }
{{- end }}
