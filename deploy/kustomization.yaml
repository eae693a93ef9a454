# kubectl apply --server-side -k deploy
# Do not edit: scripts/manifests writes this file.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- chart/definitions/allocationclaims.yaml
- chart/definitions/allocationleases.yaml
- chart/definitions/allocationpools.yaml
- chart/definitions/dnsrecords.yaml
- chart/definitions/dnszones.yaml
- chart/definitions/natgateways.yaml
- chart/definitions/networkendpoints.yaml
- chart/definitions/networkinterfaces.yaml
- chart/definitions/routetables.yaml
- chart/definitions/servicenatattachments.yaml
- chart/definitions/servicepackages.yaml
- chart/definitions/subnets.yaml
- chart/definitions/transitgatewayattachments.yaml
- chart/definitions/transitgatewayroutetables.yaml
- chart/definitions/transitgateways.yaml
- chart/definitions/vpcendpoints.yaml
- chart/definitions/vpcpeerings.yaml
- chart/definitions/vpcs.yaml
- namespace.yaml
- control-plane.yaml
- node.yaml
- chart/templates/rbac.yaml
- chart/templates/role-policies.yaml
- chart/templates/user-roles.yaml
- chart/templates/webhooks.yaml
- chart/strict-tenancy.yaml
- chart/pod-deletion.yaml
patches:  # deleting a CRD deletes all its objects, so Argo CD and Flux must keep them
- target: {kind: CustomResourceDefinition}
  patch: |
    kind: CustomResourceDefinition
    metadata:
      name: all
      annotations: {argocd.argoproj.io/sync-options: "Prune=false,Delete=false", kustomize.toolkit.fluxcd.io/prune: disabled}
