# What an operator applies for whoami.yaml: a provider Vpc that allows caller addresses, and its namespace.
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: platform}
spec:
  service:
    provider: {natSourceSubnet: platform-nodes, callerAddresses: true}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: platform}
spec: {vpc: platform, cidr: 10.80.0.0/24}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: platform-nodes}
spec: {vpc: platform, cidr: 10.80.1.0/24}
---
apiVersion: v1
kind: Namespace
metadata:
  name: platform
  labels: {juneau.loutres.me/subnet: platform}
