{{- if ne .Release.Namespace "juneau-system" }}
{{- fail "juneau runs in the namespace juneau-system (add: --namespace juneau-system)" }}
{{- end }}
{{- $tenancy := .Values.tenancy | default dict }}
{{- if regexMatch "^node(-role|\\.cloudprovider)?\\.kubernetes\\.io/" (.Values.node.startupTaint | default "") }}
{{- fail (printf "node.startupTaint: %s belongs to Kubernetes, and juneau would keep removing it (choose a key that only juneau uses)" .Values.node.startupTaint) }}
{{- end }}
{{- /* Values with which the controller cannot start. Helm would only report a timeout, and without --wait nothing. */}}
{{- range $name := list "serviceCIDR" "extraServiceCIDRs" "podCIDR" "extraPodCIDRs" "callerPool" }}
{{- range $cidr := get $.Values $name | default list | toStrings }}
{{- with include "juneau.ipv4Problem" $cidr }}
{{- fail (printf "%s: %s %s" $name $cidr .) }}
{{- end }}
{{- end }}
{{- end }}
{{- /* Subnet default has the first address of podCIDR, and a prefix from /16 to /28. */}}
{{- $pods := splitList "/" .Values.podCIDR }}
{{- $subnet := printf "%s/%d" (first $pods) (last $pods | atoi | max 16 | min 28) }}
{{- range list "0.0.0.0/8" "127.0.0.0/8" "224.0.0.0/4" "255.255.255.255/32" }}
{{- if include "juneau.overlaps" (list $subnet .) }}
{{- fail (printf "podCIDR: %s overlaps %s, where no Pod can have an address (set it to your cluster's Pod range)" $.Values.podCIDR .) }}
{{- end }}
{{- end }}
{{- with include "juneau.serviceCIDRAt" (list $subnet .Values) }}
{{- fail (printf "podCIDR: %s overlaps the Service CIDR %s (set podCIDR and serviceCIDR to your cluster's ranges)" $.Values.podCIDR .) }}
{{- end }}
{{- range $server := $tenancy.allowedServers }}
{{- with include "juneau.serverProblem" $server }}
{{- fail (printf "tenancy.allowedServers: %s %s" $server .) }}
{{- end }}
{{- end }}
{{- if regexMatch "[^.]{64}" (.Values.clusterDomain | default "") }}
{{- fail (printf "clusterDomain: %s has a label of more than 63 characters" .Values.clusterDomain) }}
{{- end }}
