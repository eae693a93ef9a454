# The stand-in for the APIs on a cluster, outside all VPCs. See docs/operate/credential-proxy.md.
apiVersion: v1
kind: Pod
metadata:
  name: stand-in
  namespace: default
  labels: {app: stand-in}
spec:
  containers:
  - name: stand-in
    image: localhost/agent:1
    command: [python3, /example/stand_in.py, /certificates]
    readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 2}
    volumeMounts: [{name: certificates, mountPath: /certificates}]
  volumes: [{name: certificates, secret: {secretName: stand-in}}]
  terminationGracePeriodSeconds: 1
---
apiVersion: v1
kind: Service
metadata: {name: stand-in, namespace: default}
spec:
  selector: {app: stand-in}
  ports: [{port: 8443}]
