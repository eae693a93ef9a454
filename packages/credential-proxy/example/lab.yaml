# The tenant ada with one Pod, and the stand-in for the APIs. See docs/operate/credential-proxy.md.
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: ada}
spec:
  virtualServices:
    credential-proxy: {enabled: true}
    dns:
      aliases: {api.example.com: credential-proxy, git.example.com: credential-proxy}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: ada}
spec: {vpc: ada, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Namespace
metadata:
  name: ada
  labels: {juneau.loutres.me/subnet: ada, pod-security.kubernetes.io/enforce: baseline}
---
apiVersion: v1
kind: Pod
metadata: {name: agent, namespace: ada}
spec:
  serviceAccountName: agent
  containers: [{name: agent, image: none, command: [sleep, infinity]}]
---
apiVersion: v1
kind: Pod
metadata:
  name: stand-in
  labels: {app: stand-in}
spec:
  containers:
  - name: stand-in
    image: none
    command: [python3, stand_in.py, stand-in]
    readinessProbe: {tcpSocket: {port: 8443}}
---
apiVersion: v1
kind: Service
metadata: {name: stand-in}
spec:
  selector: {app: stand-in}
  ports: [{port: 8443}]
