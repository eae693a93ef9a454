# Redis in the cluster network, as `redis.data.svc.cluster.local`. It has no password and keeps nothing on disk.
apiVersion: v1
kind: Namespace
metadata:
  name: data
---
apiVersion: v1
kind: Pod
metadata:
  name: redis
  namespace: data
  labels: {app: redis}
spec:
  containers:
  - name: redis
    image: redis
    command: [redis-server, --protected-mode, "no", --save, ""]
    readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata:
  name: redis
  namespace: data
spec:
  selector: {app: redis}
  ports: [{port: 6379}]
