apiVersion: v1
kind: Service
metadata:
  name: whoami
  namespace: platform
  annotations:
    juneau.loutres.me/shared-service: "true"
    juneau.loutres.me/caller-addresses: "true"
spec:
  selector: {app: whoami}
  ports: [{port: 8000}]
  internalTrafficPolicy: Local  # the lookup knows only the Pods of its own node
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: whoami, namespace: platform}
spec:
  selector: {matchLabels: {app: whoami}}
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}  # otherwise a node has no backend during an update
  template:
    metadata: {labels: {app: whoami}}
    spec:
      containers:
        - name: whoami
          image: registry.example/whoami:1  # Python, juneau, FastAPI, and whoami.py in /srv
          workingDir: /srv
          command: [uvicorn, --factory, "whoami:create_app", --host=0.0.0.0]
          readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 2}
          lifecycle:
            preStop: {sleep: {seconds: 5}}  # serve until the node has removed this backend
