# RBAC roles for users. `view`, `edit` and `admin` of Kubernetes include the first one. They do not include the others:
# a VpcEndpoint opens a Service to another network, and a route or a peering opens a whole Vpc.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: juneau-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}
rules:
- apiGroups: [juneau.loutres.me]
  resources: ["*"]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-endpoints}
rules:
- apiGroups: [juneau.loutres.me]
  resources:  # generated: juneau-endpoints
  - vpcendpoints
  verbs: [create, delete, deletecollection, patch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-networks}
rules:
- apiGroups: [juneau.loutres.me]
  resources:  # generated: juneau-networks
  - dnsrecords
  - dnszones
  - natgateways
  - routetables
  - subnets
  - transitgatewayattachments
  - transitgatewayroutetables
  - transitgateways
  - vpcpeerings
  - vpcs
  verbs: [create, delete, deletecollection, patch, update]
