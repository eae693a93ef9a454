{{- /* Only Helm and Flux run this hook as it is meant, so `renderHooks` does not render it. */}}
{{- if lookup "v1" "Service" "default" "kubernetes" }}
# The first step of an uninstall deletes this ConfigMap, and the policy below refuses that while Pods of Subnets exist.
# Helm has recorded nothing by then, so the release stays `deployed`. A failed Job would leave it `uninstalling`.
# It names no namespace, because a post-renderer with kustomize refuses two objects with the same name and namespace.
apiVersion: v1
kind: ConfigMap
metadata:
  name: juneau-uninstall-guard
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/resource-policy: keep
{{- /* If a hook has created it, it does not belong to the release, and Helm would refuse to take it over. */}}
{{- $found := lookup "v1" "ConfigMap" "juneau-system" "juneau-uninstall-guard" }}
{{- if or (not $found) (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found) .Release.Name) }}
---
# The same ConfigMap as an ordinary object, so that it also exists after an installation with --no-hooks. Only the hook
# deletes it, because the policy would also refuse that in a rollback, and in the middle of an uninstall without hooks.
apiVersion: v1
kind: ConfigMap
metadata:
  name: juneau-uninstall-guard
  namespace: juneau-system
  annotations: {helm.sh/resource-policy: keep}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-uninstall-guard}
spec:
  failurePolicy: Ignore  # an installation that has failed before its CRDs were served must be removable
  # Each Pod of a Subnet has a claim for its address. A policy cannot read namespaced objects of all namespaces.
  paramKind: {apiVersion: juneau.loutres.me/v1alpha1, kind: AllocationClaim}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], resourceNames: [juneau-uninstall-guard], operations: [DELETE]}
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: juneau-system}}
  validations:
  - expression: params.spec.resourceRef.kind != 'NetworkInterface'
    reason: Forbidden
    messageExpression: >-
      'nothing was removed, because Pods of Subnets exist, for example in namespace ' + params.spec.resourceRef.namespace
      + '. Without juneau they lose their network, and their replacements start in the cluster network.'
      + ' Delete their workloads until "kubectl get networkinterfaces -A" lists nothing, and uninstall again.'
      + ' To uninstall anyway, first run: kubectl delete validatingadmissionpolicybinding juneau-uninstall-guard'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-uninstall-guard}
spec:
  policyName: juneau-uninstall-guard
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}
