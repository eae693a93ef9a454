{{- $name := .Release.Name }}
{{- if contains "." $name }}
{{- fail "the name of the release becomes that of a namespace, so it must have no dot" }}
{{- end }}
{{- if eq .Release.Namespace $name }}
{{- fail "the tenant could edit Helm's record of the release in its own namespace (pass another, such as --namespace juneau-tenants)" }}
{{- end }}
{{- if and .Values.routed.ports (not .Values.routed.cidr) }}
{{- fail "routed.ports has no effect without routed.cidr" }}
{{- end }}
{{- /* Helm would adopt these objects, and they would then disappear from the new release. */}}
{{- range list (lookup "v1" "Namespace" "" $name) (lookup "juneau.loutres.me/v1alpha1" "Vpc" "" $name) }}
{{- if dig "metadata" "deletionTimestamp" "" . }}
{{- fail (printf "%s %s is still being deleted (wait until it is gone, as helm uninstall --wait does)" .kind $name) }}
{{- end }}
{{- end }}
