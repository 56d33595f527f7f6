apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: app
spec:
  serviceName: app-headless
  replicas: 3
  podManagementPolicy: Parallel # the instances wait for each other
  selector: { matchLabels: { app: app } }
  template:
    metadata:
      labels: { app: app }
    spec:
      terminationGracePeriodSeconds: 40
      securityContext: { runAsUser: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch }
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: app } }
      containers:
        - name: app
          image: registry.example/app:1 # with asgi.py, kvorum[server], fastapi and uvicorn
          command: [python, -m, uvicorn, "asgi:app", --host=0.0.0.0, --no-access-log]
          env:
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: INSTANCES
              value: >-
                app-0.app-headless.$(NAMESPACE).svc.cluster.local,
                app-1.app-headless.$(NAMESPACE).svc.cluster.local,
                app-2.app-headless.$(NAMESPACE).svc.cluster.local
            - name: SECRET
              valueFrom: { secretKeyRef: { name: app, key: secret } }
            - { name: DATA, value: /data }
            - { name: KVORUM_DIR, value: /data } # for kvorumctl
          readinessProbe:
            httpGet: { path: /readyz, port: 8000 }
            periodSeconds: 2
            timeoutSeconds: 5
          resources: { requests: { cpu: 100m, memory: 512Mi } }
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
# Gives each pod a DNS name, even before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: app-headless
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: app }
---
# For the application's users.
apiVersion: v1
kind: Service
metadata:
  name: app
spec:
  selector: { app: app }
  ports: [{ port: 80, targetPort: 8000 }]
---
# Node maintenance may evict only one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: app
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: app } }
