# With tenancy.strict, Pods and Services of a namespace that names a Subnet stay out of the cluster network.
# juneau's controllers and nodes cannot enforce anything there, so the API server does, also without the webhooks.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods, services], operations: [CREATE, UPDATE]}
    namespaceSelector:
      matchExpressions:
      - {key: juneau.loutres.me/subnet, operator: Exists}
      - {key: juneau.loutres.me/subnet, operator: NotIn, values: ["", default]}
      - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: is-not-a-kubelet  # it creates mirror Pods
    expression: "!('system:nodes' in request.userInfo.groups)"
  - name: is-not-the-api-server
    expression: "!(request.kind.kind == 'Service' && request.name == 'kubernetes' && request.namespace == 'default')"
  variables:
  - name: inside  # of the new version, and of the old one
    expression: >-
      [object, oldObject == null ? object : oldObject].map(each, request.kind.kind == 'Pod'
      ? !each.spec.?hostNetwork.orValue(false)
      && !(each.metadata.?annotations[?'juneau.loutres.me/subnet'].orValue('') in ['', 'default'])
      : each.metadata.?labels[?'service.kubernetes.io/service-proxy-name'].orValue('') == 'juneau'
      && !(each.metadata.?annotations[?'juneau.loutres.me/vpc'].orValue('') in ['', 'default']))
  validations:
  - expression: variables.inside[0] || oldObject != null && !variables.inside[1]  # what was outside before may stay
    reason: Forbidden
    messageExpression: >-
      'Namespace ' + request.namespace + ' may not use Vpc default, the cluster\'s own network, or hostNetwork'
      + ' (with tenancy.strict, only namespaces without the label juneau.loutres.me/subnet may)'
  # The affinity shows that the webhook has applied the strict rules. An empty term gets none, because it matches no node.
  - expression: >-
      request.kind.kind != 'Pod' || oldObject != null
      || object.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution.?nodeSelectorTerms.orValue([])
      .exists(term, !has(term.matchExpressions) && !has(term.matchFields)
      || term.?matchExpressions.orValue([]).exists(rule, rule.key == 'juneau.loutres.me/absent' && rule.operator == 'DoesNotExist'))
    reason: Forbidden
    message: the Pod lacks the affinity for nodes without the label juneau.loutres.me/absent, which juneau's webhook adds (if tenancy.strict was just turned on, try again)
  - expression: "request.kind.kind != 'Pod' || oldObject != null || !object.spec.?priorityClassName.orValue('').startsWith('juneau-worker-')"
    reason: Forbidden
    message: this PriorityClass is only for the workers of a package, because a Pod with it can evict those of other tenants
  # Of an init container, Kubernetes lets an update change only the image.
  - expression: >-
      request.kind.kind != 'Pod' || oldObject == null
      || oldObject.spec.?initContainers[?0].?name.orValue('') != 'juneau-address-check'
      || object.spec.?initContainers[?0].?image == oldObject.spec.?initContainers[?0].?image
    reason: Forbidden
    message: init container juneau-address-check cannot be changed
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy}
spec: {policyName: juneau-tenancy, validationActions: [Deny]}
---
# Without its label, a namespace is in the cluster network. A manifest that has lost a line must not move it there.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-namespaces}
spec:
  matchConstraints:
    resourceRules:  # writes to the subresources can change labels too
    - {apiGroups: [""], apiVersions: [v1], resources: [namespaces, namespaces/status, namespaces/finalize], operations: [CREATE, UPDATE]}
    objectSelector:  # it matches the new version or the old one
      matchExpressions:
      - {key: juneau.loutres.me/subnet, operator: Exists}
      - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  variables:
  - name: before
    expression: "oldObject == null ? 'default' : oldObject.metadata.?labels[?'juneau.loutres.me/subnet'].orValue('default')"
  validations:
  - expression: >-
      'juneau.loutres.me/subnet' in object.metadata.?labels.orValue({})
      ? object.metadata.labels['juneau.loutres.me/subnet'] != '' || variables.before == ''
      : variables.before in ['', 'default']
    reason: Forbidden
    message: >-
      without a value in its label juneau.loutres.me/subnet, its new Pods start in the cluster network
      (to revoke access, set it to Revoked; to move the namespace, name a Subnet, or default)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-namespaces}
spec: {policyName: juneau-tenancy-namespaces, validationActions: [Deny]}
---
# A Pod of a Subnet is bound only to a Node with its daemon's proof. A Binding does not contain its Pod, so only the
# namespace can select the requests. While these webhooks exist, every replica applies the strict rules to new Pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: juneau-tenancy
  annotations: {admissions.enforcer/disabled: "true"}  # or AKS changes the selectors, and Helm 4 fails on the conflict
webhooks:
- name: bindings.juneau.loutres.me
  clientConfig: &client {service: {namespace: juneau-system, name: juneau-webhook, path: /bindings}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules: &bindings
  - {apiGroups: [""], apiVersions: [v1], resources: [pods/binding, bindings], operations: [CREATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: Exists}
    - {key: juneau.loutres.me/subnet, operator: NotIn, values: ["", default]}
    - &not-system {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
# In the other namespaces, single Pods may name a Subnet. These two fail open, because such namespaces may use the
# cluster network anyway, and their ordinary Pods must not depend on juneau.
- name: unlabelled-bindings.juneau.loutres.me
  clientConfig: *client
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 2
  failurePolicy: Ignore
  rules: *bindings
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: DoesNotExist}
    - *not-system
- name: default-bindings.juneau.loutres.me
  clientConfig: *client
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 2
  failurePolicy: Ignore
  rules: *bindings
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: In, values: ["", default]}
    - *not-system
---
# Only a daemon writes a proof, and the policy juneau-node-taint limits it to its own Node. A new Node needs no check,
# because the API server chooses its uid.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-proofs}
spec:
  matchConstraints:
    resourceRules:  # a write to the status can change annotations too
    - {apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [UPDATE]}
  matchConditions:
  - name: is-not-a-daemon
    expression: request.userInfo.username != 'system:serviceaccount:juneau-system:juneau-node'
  variables:
  - name: proofs  # of the new version, and of the old one
    expression: "[object, oldObject].map(each, each.metadata.?annotations[?'juneau.loutres.me/proof'].orValue(''))"
  validations:
  - expression: variables.proofs[0] == variables.proofs[1] || !variables.proofs[0].startsWith(dyn(oldObject.metadata).uid)
    reason: Forbidden
    message: only juneau's daemon on a node may write its annotation juneau.loutres.me/proof
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-proofs}
spec: {policyName: juneau-tenancy-proofs, validationActions: [Deny]}
---
# The API server's proxy dials status.podIP in its own network. For a Pod in a Subnet, that is never the Pod, but
# whoever else has the address there: a node, an ordinary Pod, or the probe port of another tenant's Pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-proxy}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods/proxy, services/proxy], operations: [CONNECT]}
    namespaceSelector:
      matchExpressions:
      - {key: juneau.loutres.me/subnet, operator: Exists}
      - {key: juneau.loutres.me/subnet, operator: NotIn, values: ["", default]}
      - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  validations:
  - expression: "false"
    reason: Forbidden
    message: the API server cannot reach Pods in a Subnet, and with tenancy.strict it does not try (use kubectl port-forward)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-proxy}
spec: {policyName: juneau-tenancy-proxy, validationActions: [Deny]}
---
# The same in namespaces that a Vpc selects, or that have lost their label. A request names its Pod but does not
# contain it, so the namespace's Pods are the parameters. A Service may select any of them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-proxy-pods}
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods/proxy, services/proxy], operations: [CONNECT]}
    namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  validations:
  - expression: >-  # the request's name is [SCHEME:]NAME[:PORT]
      params.metadata.?annotations[?'juneau.loutres.me/subnet'].orValue('') in ['', 'default']
      || request.resource.resource == 'pods' && !(params.metadata.name in request.name.split(':'))
    reason: Forbidden
    messageExpression: >-
      'the API server cannot reach Pods in a Subnet, such as ' + params.metadata.name
      + ', and with tenancy.strict it does not try (use kubectl port-forward)'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-proxy-pods}
spec:
  policyName: juneau-tenancy-proxy-pods
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
---
# The init container of tenancy.addressCheck holds back a Pod's containers. It would not hold back an ephemeral
# container, or a command that is run inside it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-address-check}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods/exec], operations: [CONNECT]}
    - {apiGroups: [""], apiVersions: [v1], resources: [pods/ephemeralcontainers], operations: [UPDATE]}
  validations:
  - expression: request.subResource != 'exec' || dyn(object).?container.orValue('') != 'juneau-address-check'
    reason: Forbidden
    message: no command may run in the init container juneau-address-check (read its log instead)
  - expression: >-
      request.subResource == 'exec'
      || !oldObject.spec.?initContainers.orValue([]).exists(each, each.name == 'juneau-address-check')
      || !isCIDR(oldObject.metadata.?annotations[?'admitted.juneau.loutres.me/cidr'].orValue(''))
      || isIP(oldObject.status.?podIP.orValue(''))
      && cidr(oldObject.metadata.annotations['admitted.juneau.loutres.me/cidr']).containsIP(ip(oldObject.status.podIP))
    reason: Forbidden
    message: with tenancy.addressCheck, a Pod gets an ephemeral container only while it has an address of its Subnet
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-address-check}
spec: {policyName: juneau-tenancy-address-check, validationActions: [Deny]}
---
# The kubelet dials the host of a probe or hook, and the server of an inline volume, as root in the node's network.
# Pod Security `baseline` admits such volumes, and before Kubernetes 1.34 also the host.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-tenancy-kubelet}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
    namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: is-in-a-subnet
    expression: "!(object.metadata.?annotations[?'juneau.loutres.me/subnet'].orValue('') in ['', 'default'])"
  validations:
  - expression: >-
      (object.spec.containers + object.spec.?initContainers.orValue([])).all(each,
      [?each.?livenessProbe, ?each.?readinessProbe, ?each.?startupProbe].all(probe,
      probe.?httpGet.?host.orValue('') == '' && probe.?tcpSocket.?host.orValue('') == '')
      && [?each.?lifecycle.?postStart, ?each.?lifecycle.?preStop].all(hook,
      hook.?httpGet.?host.orValue('') == '' && hook.?tcpSocket.?host.orValue('') == ''))
    reason: Forbidden
    message: with tenancy.strict, probes and hooks of a Pod in a Subnet may not name a host (leave it out to call the Pod itself, or use exec)
  - expression: >-
      object.spec.?volumes.orValue([]).all(volume, !has(volume.nfs) && !has(volume.iscsi) && !has(volume.gitRepo)
      && !has(volume.cephfs) && !has(volume.rbd) && !has(volume.glusterfs))
    reason: Forbidden
    message: with tenancy.strict, a volume of a Pod in a Subnet may not name a server (use a PersistentVolumeClaim)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-tenancy-kubelet}
spec: {policyName: juneau-tenancy-kubelet, validationActions: [Deny]}
