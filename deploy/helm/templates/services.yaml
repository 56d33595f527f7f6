# For clients: any pod that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.fullname" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{- include "kvorum.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
---
# Gives each pod a DNS name. The pods need each other's names to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.fullname" . }}-headless
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvorum.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
    - { name: internal, port: 2479 }
    - { name: peer, port: 2480 }
    - { name: status, port: 2481 }
