{{- /* Helm waits for a hook only if it is a Job. So a Job waits for each DaemonSet that is a hook. */}}
{{- $hooks := dict }}
{{- if include "juneau.hasHooks" . }}
{{- $hooks = dict "juneau-preflight" "pre-upgrade" "juneau-uninstall" "post-delete" }}
{{- end }}
{{- if include "juneau.checksUninstall" . }}
{{- $_ := set $hooks "juneau-uninstall-check" "pre-delete" }}
{{- end }}
{{- range $name, $when := $hooks }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "juneau.hook" (list $name $when 0) }}
{{- range $kind := list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
{{ include "juneau.hook" (list $name $when 0 $kind) }}
rules:
{{- if eq $kind "Role" }}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}], verbs: [get]}
- {apiGroups: [""], resources: [pods], verbs: [list]}
{{- if eq $when "pre-upgrade" }}
- {apiGroups: [apps], resources: [deployments], resourceNames: [juneau-controller], verbs: [get]}
{{- end }}
{{- else }}
- {apiGroups: [""], resources: [nodes], verbs: [list{{ if eq $when "post-delete" }}, patch{{ end }}]}
{{- if eq $when "pre-upgrade" }}
- {apiGroups: [""], resources: [namespaces, pods, services], verbs: [list]}
- {apiGroups: [juneau.loutres.me], resources: [vpcs, subnets, natgateways, vpcendpoints, servicepackages], verbs: [list]}
{{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
{{ include "juneau.hook" (list $name $when 0 $kind) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: juneau-system}]
{{- end }}
---
apiVersion: batch/v1
kind: Job
{{- /* If the Job's own image is missing, its name is the only advice that Helm prints. */}}
{{ include "juneau.hook" (list (eq $when "pre-delete" | ternary (print $name "-on-failure-helm-rollback") $name) $when 1) }}
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add $.Values.node.waitSeconds 30 }}  # its own image may be missing
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      hostNetwork: true  # a broken installation may keep other Pods from starting
      {{- include "juneau.placement" (list $ $.Values.controller) | nindent 6 }}
      containers:
      - name: wait
        {{- include "juneau.image" $ | nindent 8 }}
        {{- if eq $when "pre-upgrade" }}
        {{- include "juneau.juneauUnlessTooOld" $ | nindent 8 }}
        {{- else }}
        command: [juneau]
        {{- end }}
        args: [wait-for-nodes, {{ $name }}, --hook={{ $when }}, --timeout={{ int $.Values.node.waitSeconds }}]
        {{- include "juneau.restricted" $ | nindent 8 }}
      {{- if eq $when "pre-upgrade" }}
      {{- include "juneau.upgradeChecks" $ | nindent 6 }}
      volumes:
      {{- include "juneau.volumes" $ | nindent 6 }}
      {{- end }}
{{- end }}
