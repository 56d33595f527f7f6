# Node maintenance may evict only one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvorum.fullname" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvorum.labels" . | nindent 6 }}
