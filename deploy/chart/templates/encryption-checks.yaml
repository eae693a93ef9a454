{{- /* A node with `required` and one without encryption cannot reach each other, so a running cluster goes through
`optional`. Only daemons that are ready count: that keeps the way back from a failed rollout open. */}}
{{- $wanted := .Values.node.encryption | default "" }}
{{- if and (has $wanted (list "optional" "required")) (eq (int .Values.node.tunnelPort) 65535) }}
{{- fail "node.encryption: WireGuard uses the UDP port after node.tunnelPort (choose one below 65535)" }}
{{- end }}

{{- with lookup "apps/v1" "DaemonSet" "juneau-system" "juneau-node" }}
{{- $current := include "juneau.encryptionOf" .spec.template.spec }}
{{- $nodes := dig "status" "desiredNumberScheduled" 0 . | int }}
{{- $isObserved := eq (dig "status" "observedGeneration" 0 . | int) (int .metadata.generation) }}
{{- $isUpdated := eq (dig "status" "updatedNumberScheduled" 0 . | int) $nodes }}
{{- $isReady := eq (dig "status" "numberReady" 0 . | int) $nodes }}

{{- /* For each mode, a node that runs it. */}}
{{- $running := dict }}
{{- range $pod := (lookup "v1" "Pod" "juneau-system" "").items }}
{{- if and (eq (dig "metadata" "labels" "app" "" $pod) "juneau-node") (not $pod.metadata.deletionTimestamp) }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- $_ := set $running (include "juneau.encryptionOf" $pod.spec) $pod.spec.nodeName }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $isOnlyOptional := eq (keys $running | join ",") "optional" }}
{{- $hasRolledOut := and (eq $current "optional") $isObserved $isUpdated $isReady }}
{{- $advice := "set it to optional first, and wait for: kubectl rollout status -n juneau-system daemonset/juneau-node" }}

{{- if eq $wanted "required" }}
{{- if $running.disabled }}
{{- fail (printf "node.encryption: required would cut off node %s, which does not encrypt yet (%s)" $running.disabled $advice) }}
{{- end }}
{{- if and $isOnlyOptional (ne $current "required") (not $hasRolledOut) }}
{{- fail (printf "node.encryption: optional has not rolled out to all %d nodes, so required would cut some off (%s)" $nodes $advice) }}
{{- end }}
{{- else if ne $wanted "optional" }}
{{- if $running.required }}
{{- fail (printf "node.encryption: node %s requires encryption, and would be cut off without it (keep required; or %s)" $running.required $advice) }}
{{- end }}
{{- if and (not $wanted) $isOnlyOptional $hasRolledOut }}
{{- fail "node.encryption: if it were unset now, the nodes would keep their keys (keep optional; or set it to disabled first, which removes them)" }}
{{- end }}
{{- end }}
{{- end }}
