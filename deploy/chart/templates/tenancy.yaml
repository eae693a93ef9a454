{{- if dig "strict" false (.Values.tenancy | default dict) }}
{{ .Files.Get "strict-tenancy.yaml" }}
{{- if dig "deletePodsOutsideSubnet" true .Values.tenancy }}
---
{{ .Files.Get "pod-deletion.yaml" }}
{{- end }}
---
# Node daemons reload this file, so a change restarts none of them.
apiVersion: v1
kind: ConfigMap
metadata: {name: juneau-tenancy, namespace: juneau-system}
data:
  allowed-servers: {{ .Values.tenancy.allowedServers | default list | join "\n" | quote }}
{{- end }}
