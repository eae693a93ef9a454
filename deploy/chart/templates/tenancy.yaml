{{- if include "juneau.isStrict" . }}
{{ .Files.Get "strict-tenancy.yaml" }}
{{- if dig "deletePodsOutsideSubnet" true (.Values.tenancy | default dict) }}
---
{{ .Files.Get "pod-deletion.yaml" }}
{{- end }}
{{- else }}
# It has no webhooks. That tells the strict replicas that still run during a rollout that you have turned strict
# tenancy off. If it were missing, they would refuse the Pods of Subnets.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: juneau-tenancy}
{{- end }}
