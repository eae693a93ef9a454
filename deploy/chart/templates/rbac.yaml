# What juneau's own processes may do.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-controller}
rules:
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [juneau.loutres.me]
  resources: ["*"]
  verbs: [list, watch]
- apiGroups: [juneau.loutres.me]
  resources:
  - allocationclaims
  - allocationleases
  - allocationpools
  - networkinterfaces
  - routetables
  - servicenatattachments
  - subnets
  - transitgatewayroutetables
  - vpcs
  verbs: [create]
- apiGroups: [juneau.loutres.me]  # server-side apply
  resources:
  - allocationclaims
  - allocationpools
  - networkinterfaces
  - routetables
  - servicenatattachments
  - transitgatewayroutetables
  verbs: [patch]
- apiGroups: [juneau.loutres.me]
  resources:
  - allocationclaims
  - allocationleases
  - allocationpools
  - networkinterfaces
  - routetables
  - servicenatattachments
  - transitgatewayroutetables
  verbs: [delete]
- apiGroups: [juneau.loutres.me]  # to remove the finalizer
  resources:
  - allocationpools
  - dnszones
  - routetables
  - subnets
  - transitgatewayroutetables
  - transitgateways
  - vpcs
  verbs: [update]
- apiGroups: [juneau.loutres.me]
  resources:
  - allocationclaims/status
  - allocationpools/status
  - dnsrecords/status
  - dnszones/status
  - natgateways/status
  - networkinterfaces/status
  - routetables/status
  - servicenatattachments/status
  - subnets/status
  - transitgatewayattachments/status
  - transitgatewayroutetables/status
  - transitgateways/status
  - vpcendpoints/status
  - vpcpeerings/status
  - vpcs/status
  verbs: [patch]
- apiGroups: [""]  # only to name the Vpc of a Service that waits, and for its condition: see the policy below
  resources: [services, services/status]
  verbs: [patch]
- apiGroups: [""]  # only for spec.ingress of VpcEndpoints: see the policy juneau-controller-ingress
  resources: [services]
  verbs: [create, delete]
- apiGroups: [discovery.k8s.io]  # the same
  resources: [endpointslices]
  verbs: [create, delete]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: juneau-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: juneau-controller}
subjects: [{kind: ServiceAccount, name: juneau-controller, namespace: juneau-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: juneau-controller, namespace: juneau-system}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [juneau-controller]
  verbs: [get, update]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: juneau-controller, namespace: juneau-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: juneau-controller}
subjects: [{kind: ServiceAccount, name: juneau-controller, namespace: juneau-system}]
---
# Whoever takes over a controller must not redirect the cluster's Services.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-controller}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [services, services/status], operations: [UPDATE]}
  matchConditions:
  - name: a-controller
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-controller'
  validations:
  - expression: >-
      object.spec == oldObject.spec && object.status.?loadBalancer == oldObject.status.?loadBalancer
      && (oldObject.metadata.?annotations[?'juneau.loutres.me/vpc'].orValue('').startsWith('subnet:')
      || request.?subResource.orValue('') == 'status'
      && object.metadata.?annotations == oldObject.metadata.?annotations
      && object.metadata.?labels == oldObject.metadata.?labels)
    message: a controller may only write conditions of a Service, and the Vpc of one that waits for its Subnet
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-controller}
spec: {policyName: juneau-controller, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-controller-ingress}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [services], operations: [CREATE, DELETE]}
    - {apiGroups: [discovery.k8s.io], apiVersions: [v1], resources: [endpointslices], operations: [CREATE, DELETE]}
  matchConditions:
  - name: a-controller
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-controller'
  variables:
  - name: it
    expression: "object == null ? oldObject : object"
  validations:
  - expression: >-
      variables.it.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind == 'VpcEndpoint')
      && (request.kind.kind == 'Service' ? variables.it.metadata.name
      : variables.it.metadata.?labels[?'kubernetes.io/service-name'].orValue('')).endsWith('-juneau')
      && (object == null || request.kind.kind != 'Service' || variables.it.spec.?clusterIP.orValue('') == 'None'
      && !has(variables.it.spec.selector) && !has(variables.it.spec.externalIPs))
    message: a controller may only create and delete headless Services NAME-juneau of VpcEndpoints, and their EndpointSlices
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-controller-ingress}
spec: {policyName: juneau-controller-ingress, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-webhook}
rules:
- apiGroups: [""]
  resources: [namespaces, pods, services]
  verbs: [get, list, watch]
- apiGroups: [""]  # to warn about a Subnet that has the address of one
  resources: [nodes]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]  # for the quotas of a namespace
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [juneau.loutres.me]
  resources:
  - allocationclaims
  - allocationleases
  - allocationpools
  - dnsrecords
  - dnszones
  - natgateways
  - networkendpoints
  - networkinterfaces
  - routetables
  - subnets
  - transitgatewayattachments
  - transitgatewayroutetables
  - transitgateways
  - vpcendpoints
  - vpcpeerings
  - vpcs
  verbs: [get, list, watch]
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
  resourceNames: [juneau]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: juneau-webhook}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: juneau-webhook}
subjects: [{kind: ServiceAccount, name: juneau-webhook, namespace: juneau-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: juneau-webhook, namespace: juneau-system}
rules:
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [juneau-webhook]
  verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: juneau-webhook, namespace: juneau-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: juneau-webhook}
subjects: [{kind: ServiceAccount, name: juneau-webhook, namespace: juneau-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-node}
rules:
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [juneau.loutres.me]
  resources:
  - dnsrecords
  - dnszones
  - natgateways
  - networkendpoints
  - networkinterfaces
  - routetables
  - servicenatattachments
  - subnets
  - transitgatewayattachments
  - transitgatewayroutetables
  - vpcendpoints
  - vpcs
  verbs: [list, watch]
- apiGroups: [""]  # only for a taint and a label of its own node: see the second policy below
  resources: [nodes]
  verbs: [get, patch]
- apiGroups: [juneau.loutres.me]  # only those of its own node: see the first policy below
  resources: [networkendpoints]
  verbs: [create, delete]
- apiGroups: [juneau.loutres.me]
  resources: [networkendpoints/status]
  verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: juneau-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: juneau-node}
subjects: [{kind: ServiceAccount, name: juneau-node, namespace: juneau-system}]
---
# Whoever takes over one node must not redirect the traffic of others.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-node}
spec:
  matchConstraints:
    resourceRules:
    - apiGroups: [juneau.loutres.me]
      apiVersions: ["*"]
      resources: [networkendpoints, networkendpoints/status]
      operations: [CREATE, UPDATE, DELETE]
  matchConditions:
  - name: a-node
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-node'
  variables:
  - name: node
    expression: >-
      'authentication.kubernetes.io/node-name' in request.userInfo.extra
      ? request.userInfo.extra['authentication.kubernetes.io/node-name'][0] : ''
  validations:
  - expression: object == null || object.spec.nodeName == variables.node
    message: a node may only write its own NetworkEndpoints
  - expression: oldObject == null || oldObject.spec.nodeName == variables.node
    message: a node may only change its own NetworkEndpoints
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-node}
spec: {policyName: juneau-node, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-node-taint}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [nodes], operations: [UPDATE]}
  matchConditions:
  - name: a-node
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-node'
  validations:
  - expression: >-
      object.metadata.name == request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
      && [object, oldObject].all(each, each.metadata.?labels.orValue({}).all(key, key == 'juneau.loutres.me/ready'
      || object.metadata.?labels[?key] == oldObject.metadata.?labels[?key]))
      && object.metadata.?annotations == oldObject.metadata.?annotations
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && (object.spec.?taints == oldObject.spec.?taints || object.spec.?taints.orValue([])
      == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != 'juneau.loutres.me/not-ready'))
    message: a node may only remove the taint juneau.loutres.me/not-ready of its own Node, and give it the label juneau.loutres.me/ready
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-node-taint}
spec: {policyName: juneau-node-taint, validationActions: [Deny]}
