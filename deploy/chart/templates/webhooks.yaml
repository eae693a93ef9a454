# Which requests the API server sends to juneau's webhooks. They fail closed, so only objects of juneau's networks
# are matched. Other Pods, kube-system and juneau's own Pods never depend on it.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: juneau
  annotations: {admissions.enforcer/disabled: "true"}  # or AKS changes the selectors, and Helm 4 fails on the conflict
webhooks:
- name: networks.juneau.loutres.me
  clientConfig: &mutate {service: {namespace: juneau-system, name: juneau-webhook, path: /mutate}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - apiGroups: [juneau.loutres.me]
    apiVersions: [v1alpha1]
    resources:  # generated: protected
    - allocationpools
    - dnszones
    - routetables
    - subnets
    - transitgatewayroutetables
    - transitgateways
    - vpcs
    operations: [CREATE, UPDATE]
# Records what a namespace's label has last decided, which holds while the label names a missing Subnet.
- name: namespaces.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [namespaces], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: label-or-record-changes
    expression: >-
      oldObject == null
      || object.metadata.?labels[?'juneau.loutres.me/subnet'] != oldObject.metadata.?labels[?'juneau.loutres.me/subnet']
      || object.metadata.?annotations[?'admitted.juneau.loutres.me/last-decision']
      != oldObject.metadata.?annotations[?'admitted.juneau.loutres.me/last-decision']
- name: annotated-pods.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  reinvocationPolicy: &again IfNeeded  # for containers that others add
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: DoesNotExist}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-our-annotation
    expression: object.metadata.?annotations.orValue({}).exists(key, key.startsWith('juneau.loutres.me/'))
- name: probed-pods.juneau.loutres.me  # keeps probe ports, and all other mutations of a Pod, if it is applied again
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: is-in-a-subnet
    expression: oldObject.metadata.?annotations[?'juneau.loutres.me/subnet'].orValue('default') != 'default'
  - name: spec-or-our-annotations-change
    expression: >-
      object.spec != oldObject.spec
      || ['juneau.loutres.me/subnet', 'juneau.loutres.me/probe-ports', 'admitted.juneau.loutres.me/cidr'].exists(key,
      object.metadata.?annotations[?key] != oldObject.metadata.?annotations[?key])
- name: namespaced-pods.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  reinvocationPolicy: *again
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: can-join-a-subnet
    expression: >-
      !object.spec.?hostNetwork.orValue(false)
      && !('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))
- name: services.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [services], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: is-or-was-of-a-vpc
    expression: >-
      [object, oldObject].exists(each, each != null
      && 'juneau.loutres.me/vpc' in each.metadata.?annotations.orValue({}))
      || object.metadata.?labels[?'service.kubernetes.io/service-proxy-name'].orValue('') == 'juneau'
- name: namespaced-services.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [services], operations: [CREATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-no-vpc-of-its-own
    expression: "!('juneau.loutres.me/vpc' in object.metadata.?annotations.orValue({}))"
  - name: is-not-the-api-server
    expression: "!(object.metadata.name == 'kubernetes' && object.metadata.namespace == 'default')"
# Removes the address check from a copy of a Pod in the cluster network, and sets its image back if a later webhook rewrites that
# in an update. Only a webhook that has been called is called again, so this matches each update. No isolation rests on it, so it fails open.
- name: checked-pods.juneau.loutres.me
  clientConfig: *mutate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 2
  failurePolicy: Ignore
  reinvocationPolicy: *again
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-the-address-check
    expression: object.spec.?initContainers.orValue([]).exists(each, each.?name.orValue('') == 'juneau-address-check')
  - name: is-an-update-or-names-no-subnet
    expression: oldObject != null || !('juneau.loutres.me/subnet' in object.metadata.?annotations.orValue({}))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: juneau
  annotations: {admissions.enforcer/disabled: "true"}  # or AKS changes the selectors, and Helm 4 fails on the conflict
webhooks:
- name: networks.juneau.loutres.me
  clientConfig: &validate {service: {namespace: juneau-system, name: juneau-webhook, path: /validate}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - apiGroups: [juneau.loutres.me]
    apiVersions: [v1alpha1]
    resources:  # generated: validated
    - dnsrecords
    - dnszones
    - natgateways
    - routetables
    - servicepackages
    - subnets
    - transitgatewayattachments
    - transitgatewayroutetables
    - transitgateways
    - vpcendpoints
    - vpcpeerings
    - vpcs
    operations: [CREATE, UPDATE]
  - apiGroups: [juneau.loutres.me]
    apiVersions: [v1alpha1]
    resources:  # generated: protected
    - allocationpools
    - dnszones
    - routetables
    - subnets
    - transitgatewayroutetables
    - transitgateways
    - vpcs
    operations: [DELETE]
- name: namespaces.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [namespaces], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-or-had-our-label-or-annotation
    expression: >-
      [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})]
      .exists(each, each.exists(key, key.startsWith('juneau.loutres.me/')))
      || oldObject != null && 'juneau.loutres.me/subnet' in oldObject.metadata.?labels.orValue({})
  - name: labels-or-annotations-change
    expression: >-
      oldObject == null || object.metadata.?labels.orValue({}) != oldObject.metadata.?labels.orValue({})
      || object.metadata.?annotations.orValue({}) != oldObject.metadata.?annotations.orValue({})
# Only for warnings, so it fails open: our key misspelt, and a change of the labels that a Vpc's selector may read.
- name: other-namespaces.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 1
  failurePolicy: Ignore
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [namespaces], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: DoesNotExist}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-a-similar-key-or-labels-change
    expression: >-
      [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})]
      .exists(each, each.exists(key, key.matches('(?i)juneau|loutres')))
      || oldObject != null && object.metadata.?labels.orValue({}) != oldObject.metadata.?labels.orValue({})
# Only for a warning: the grants that outlive a tenant. It names objects of other tenants, so only those who may list them get it.
- name: deleted-namespaces.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 2
  failurePolicy: Ignore
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [namespaces], operations: [DELETE]}
  namespaceSelector:
    matchExpressions:
    - {key: juneau.loutres.me/subnet, operator: Exists}
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: is-not-terminating-yet
    expression: "!has(oldObject.metadata.deletionTimestamp)"
  - name: may-list-vpcendpoints
    expression: authorizer.group('juneau.loutres.me').resource('vpcendpoints').check('list').allowed()
  - name: may-list-vpcs
    expression: authorizer.group('juneau.loutres.me').resource('vpcs').check('list').allowed()
  - name: may-list-subnets
    expression: authorizer.group('juneau.loutres.me').resource('subnets').check('list').allowed()
# A foreground deletion must not remove the parts of a Pod or a network that is still in use.
- name: interfaces.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  failurePolicy: Ignore
  rules:
  - apiGroups: [juneau.loutres.me]
    apiVersions: [v1alpha1]
    resources: [allocationclaims, networkendpoints, networkinterfaces, servicenatattachments]
    operations: [DELETE]
  matchConditions:
  - name: is-garbage-collection
    expression: >-
      request.userInfo.username in
      ['system:serviceaccount:kube-system:generic-garbage-collector', 'system:kube-controller-manager']
- name: annotated.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 5
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods, services], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-our-annotation
    expression: >-
      [object, oldObject].exists(each, each != null
      && each.metadata.?annotations.orValue({}).exists(key, key.startsWith('juneau.loutres.me/')))
  - name: annotations-or-a-service-change
    expression: >-
      oldObject == null || object.metadata.?annotations.orValue({}) != oldObject.metadata.?annotations.orValue({})
      || request.kind.kind == 'Service' && object.spec != oldObject.spec
      && 'juneau.loutres.me/vpc' in object.metadata.?annotations.orValue({})
      || request.kind.kind == 'Service' && size(object.spec.?ports.orValue([])) > size(oldObject.spec.?ports.orValue([]))
# Limits and warnings. No selector can tell which namespaces have Pods of a Vpc, so this webhook fails
# open; nodes enforce the limits too.
- name: networkpolicies.juneau.loutres.me
  clientConfig: {service: {namespace: juneau-system, name: juneau-webhook, path: /policies}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 2
  failurePolicy: Ignore
  rules:
  - {apiGroups: [networking.k8s.io], apiVersions: [v1], resources: [networkpolicies], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: spec-changes
    expression: oldObject == null || object.?spec.orValue({}) != oldObject.?spec.orValue({})
# Only for a warning: an Ingress that names a Service of a Vpc.
- name: ingresses.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 1
  failurePolicy: Ignore
  rules:
  - {apiGroups: [networking.k8s.io], apiVersions: [v1], resources: [ingresses], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
# Only for warnings about backends of Services with caller addresses.
- name: daemonsets.juneau.loutres.me
  clientConfig: {service: {namespace: juneau-system, name: juneau-webhook, path: /daemonsets}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 1
  failurePolicy: Ignore
  rules:
  - {apiGroups: [apps], apiVersions: [v1], resources: [daemonsets], operations: [CREATE, UPDATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
# Our key misspelt or as a label, and copies of Pods that have lost their annotations. It fails open, because it may match ordinary Pods.
- name: strays.juneau.loutres.me
  clientConfig: *validate
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 1
  failurePolicy: Ignore
  rules:
  - {apiGroups: [""], apiVersions: [v1], resources: [pods, services], operations: [CREATE]}
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, juneau-system]}
  matchConditions:
  - name: has-no-annotation-of-ours
    expression: "!object.metadata.?annotations.orValue({}).exists(key, key.startsWith('juneau.loutres.me/'))"
  - name: may-be-meant-for-a-vpc
    expression: >-
      [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})]
      .exists(each, each.exists(key, key.matches('(?i)juneau|loutres')))
      || request.kind.kind == 'Pod' && !has(object.metadata.ownerReferences) && (
      object.spec.dnsPolicy == 'None'
      || (object.spec.containers + object.spec.?initContainers.orValue([])).exists(each, each.name == 'juneau-files'
      || each.?env.orValue([]).exists(variable, variable.name in ['http_proxy', 'SYSLOG_HOST'])
      || [?each.?livenessProbe, ?each.?readinessProbe, ?each.?startupProbe, ?each.?lifecycle.?postStart, ?each.?lifecycle.?preStop]
      .exists(probe, [?probe.?httpGet, ?probe.?tcpSocket, ?probe.?grpc].exists(call, string(call.port).matches('^2[0-9]{4}$')))))
