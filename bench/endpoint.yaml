# A client, and a Service in another VPC and one in the cluster's own network, behind VpcEndpoints.
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: client}
spec: {endpointPool: {cidrs: [10.80.255.0/28]}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: client}
spec: {vpc: client, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Pod
metadata: {name: client, annotations: {juneau.loutres.me/subnet: client}}
spec:
  containers: [{name: idle, image: none, command: [sleep, infinity]}]
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: provider}
spec: {service: {provider: {natSourceSubnet: provider, callerAddresses: true}}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: provider}
spec: {vpc: provider, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Pod
metadata: {name: provider, labels: {app: provider}, annotations: {juneau.loutres.me/subnet: provider}}
spec:
  containers: [{name: idle, image: none, command: [sleep, infinity]}]
---
apiVersion: v1
kind: Service
metadata: {name: provider, annotations: {juneau.loutres.me/vpc: provider}}
spec:
  selector: {app: provider}
  ports: [{name: tcp, port: 5201}, {name: udp, port: 5201, protocol: UDP}]
---
apiVersion: juneau.loutres.me/v1alpha1
kind: VpcEndpoint
metadata: {name: provider}
spec: {vpc: client, service: {namespace: default, name: provider}}
---
# The same backend with caller addresses, for bench.callers.
apiVersion: v1
kind: Service
metadata:
  name: callers
  annotations: {juneau.loutres.me/vpc: provider, juneau.loutres.me/caller-addresses: "true"}
spec:
  selector: {app: provider}
  ports: [{name: tcp, port: 5201}, {name: udp, port: 5201, protocol: UDP}]
---
apiVersion: juneau.loutres.me/v1alpha1
kind: VpcEndpoint
metadata: {name: callers}
spec: {vpc: client, service: {namespace: default, name: callers}}
---
apiVersion: v1
kind: Pod
metadata: {name: plain, labels: {app: plain}}
spec:
  containers: [{name: idle, image: none, command: [sleep, infinity]}]
---
apiVersion: v1
kind: Service
metadata: {name: plain}
spec:
  selector: {app: plain}
  ports: [{name: tcp, port: 5201}, {name: udp, port: 5201, protocol: UDP}]
---
apiVersion: juneau.loutres.me/v1alpha1
kind: VpcEndpoint
metadata: {name: plain}
spec: {vpc: client, service: {namespace: default, name: plain}}
