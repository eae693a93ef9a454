# With tenancy.strict, the controller deletes Pods that a node has started outside their Subnet.
# RBAC can only allow that for all Pods, so the API server repeats the controller's check.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-pod-deletion}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
  matchConditions:
  - name: a-controller
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-controller'
  variables:
  - name: admitted
    expression: oldObject.metadata.?annotations[?'admitted.juneau.loutres.me/cidr'].orValue('')
  - name: address
    expression: oldObject.status.?podIP.orValue('')
  validations:
  - expression: >-
      !(oldObject.metadata.?annotations[?'juneau.loutres.me/subnet'].orValue('') in ['', 'default'])
      && !oldObject.spec.?hostNetwork.orValue(false) && isCIDR(variables.admitted) && isIP(variables.address)
      && !cidr(variables.admitted).containsIP(ip(variables.address))
    message: a controller may only delete a Pod whose address is outside the Subnet into which it was admitted
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-pod-deletion}
spec: {policyName: juneau-pod-deletion, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: juneau-pod-deletion}
rules:
- {apiGroups: [""], resources: [pods], verbs: [get, delete]}
- {apiGroups: [juneau.loutres.me], resources: [subnets], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: juneau-pod-deletion}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: juneau-pod-deletion}
subjects: [{kind: ServiceAccount, name: juneau-controller, namespace: juneau-system}]
