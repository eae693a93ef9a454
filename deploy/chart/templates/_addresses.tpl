{{- /* Helm has no functions for addresses. tests/control/test_chart_values.py compares these with the controller's. */}}

{{- /* Prints an IPv4 address as a number. */}}
{{- define "juneau.number" }}
{{- $number := 0 }}
{{- range splitList "." . }}{{ $number = add (mul $number 256) (atoi .) }}{{ end }}
{{- $number }}
{{- end }}

{{- define "juneau.powerOfTwo" }}
{{- $power := 1 }}
{{- range until (int .) }}{{ $power = mul $power 2 }}{{ end }}
{{- $power }}
{{- end }}

{{- /* Prints "true" if two IPv4 CIDRs overlap. Their host bits are ignored. */}}
{{- define "juneau.overlaps" }}
{{- $one := splitList "/" (first .) }}
{{- $other := splitList "/" (last .) }}
{{- $prefix := min (last $one | atoi) (last $other | atoi) }}
{{- $size := include "juneau.powerOfTwo" (sub 32 $prefix) }}
{{- if eq (div (include "juneau.number" (first $one)) $size) (div (include "juneau.number" (first $other)) $size) }}true{{ end }}
{{- end }}

{{- /* Prints a Service CIDR of the values (second argument) that overlaps a CIDR (first), if there is one. */}}
{{- define "juneau.serviceCIDRAt" }}
{{- $cidr := first . }}
{{- $values := last . }}
{{- $overlapping := "" }}
{{- range prepend ($values.extraServiceCIDRs | default list) $values.serviceCIDR }}
{{- if include "juneau.overlaps" (list $cidr .) }}{{ $overlapping = . }}{{ end }}
{{- end }}
{{- $overlapping }}
{{- end }}

{{- /* Prints why a text is neither an IPv4 address nor a CIDR, or nothing. A netmask in place of the prefix is not checked. */}}
{{- define "juneau.ipv4Problem" }}
{{- $byte := "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])" }}
{{- $address := printf "%s(\\.%s){3}" $byte $byte }}
{{- $parts := splitList "/" . }}
{{- if not (regexMatch (printf "^%s(/0*([12]?[0-9]|3[0-2])|/%s)?$" $address $address) .) -}}
  is not a valid address or CIDR
{{- else if not (contains "." (last $parts)) }}
  {{- $size := include "juneau.powerOfTwo" (sub 32 (last $parts | atoi)) }}
  {{- if mod (include "juneau.number" (first $parts)) $size }}has host bits set (write the first address of the range){{ end }}
{{- end }}
{{- end }}

{{- /* The same for IPv6, in lower case. */}}
{{- define "juneau.ipv6Problem" }}
{{- $some := "([0-9a-f]{1,4}(:[0-9a-f]{1,4})*)?" }}
{{- $parts := splitList "/" . }}
{{- $missing := sub 8 (splitList ":" (first $parts) | compact | len) | int }}
{{- $hasAllGroups := contains "::" . | ternary (gt $missing 0) (eq $missing 0) }}
{{- if not (and $hasAllGroups (regexMatch (printf "^%s(::%s)?(/0*([0-9]{1,2}|1[01][0-9]|12[0-8]))?$" $some $some) .)) -}}
  is not a valid address or CIDR
{{- else if contains "/" . }}
  {{- $bits := "" }}
  {{- range first $parts | replace "::" (repeat $missing ":0:") | splitList ":" | compact }}
    {{- $bits = printf "%s%016b" $bits (print "0x" . | int) }}
  {{- end }}
  {{- if substr (last $parts | atoi) 128 $bits | contains "1" }}has host bits set (write the first address of the range){{ end }}
{{- end }}
{{- end }}

{{- /* Prints why a text is no entry of tenancy.allowedServers, or nothing. The schema has checked its characters. */}}
{{- define "juneau.serverProblem" }}
{{- $suffix := regexFind ":[0-9]+$" . }}
{{- $port := trimPrefix ":" $suffix | default "1" | atoi }}
{{- $host := trimSuffix $suffix . | trimAll "[]" | lower | trimSuffix "." }}
{{- if or (lt $port 1) (gt $port 65535) -}}
  has a port outside 1 to 65535
{{- else if contains ":" $host }}
  {{- include "juneau.ipv6Problem" $host }}
{{- else if regexMatch "^[0-9./]+$" $host }}
  {{- include "juneau.ipv4Problem" $host }}
{{- else if not (regexMatch "^([a-z0-9_-]{1,63}\\.)*[a-z][a-z0-9_-]{0,62}$" $host) -}}
  is not a host name
{{- end }}
{{- end }}
