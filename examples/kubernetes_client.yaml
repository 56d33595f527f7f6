apiVersion: v1
kind: Pod
metadata:
  name: client
spec:
  containers:
    - name: app
      image: registry.example/app:1 # your application. The commands below need etcdctl in it
      env:
        - { name: ETCDCTL_ENDPOINTS, value: "https://kvorum:2379" }
        - { name: ETCDCTL_CACERT, value: /etc/kvorum-ca/ca.crt }
        - { name: ETCDCTL_USER, value: root }
        - name: ETCDCTL_PASSWORD
          valueFrom: { secretKeyRef: { name: kvorum-root, key: password } }
      resources: { requests: { cpu: 50m } }
      volumeMounts: [{ name: ca, mountPath: /etc/kvorum-ca }]
  volumes: [{ name: ca, configMap: { name: kvorum-ca } }]
