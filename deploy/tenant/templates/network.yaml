{{- $name := .Release.Name -}}
{{- $egress := .Values.egress -}}
{{- $routed := .Values.routed -}}
{{- $routes := .Values.routes | default list -}}
{{- if $egress.enabled -}}
{{- $routes = append $routes (dict "dst" "0.0.0.0/0" "via" (dict "type" "natGateway" "natGateway" $name)) -}}
{{- end -}}
{{- $namespaces := list $name -}}
{{- range $routes -}}
{{- with .via.router }}{{ $namespaces = append $namespaces .namespace }}{{ end -}}
{{- end -}}
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: {{ quote $name }}}
spec:
  allowedNamespaces:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: In, values: {{ uniq $namespaces | toJson }}}
  {{- with .Values.endpointPool }}
  endpointPool: {cidrs: [{{ . }}]}
  {{- end }}
  {{- if .Values.apiServer }}
  apiServer: true
  {{- end }}
  service:
    internal: true
    {{- if .Values.consume }}
    consume: true
    {{- end }}
    {{- if $routed.cidr }}
    provider: {natSourceSubnet: {{ $name }}-nodes}
    {{- end }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: {{ quote $name }}}
spec:
  vpc: {{ quote $name }}
  cidr: {{ .Values.cidr }}
  {{- if $routes }}
  routeTable: {{ $name }}-routes
  {{- end }}
{{- if $routed.cidr }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: {{ $name }}-routed}
spec:
  vpc: {{ quote $name }}
  cidr: {{ $routed.cidr }}
  {{- if $routes }}
  routeTable: {{ $name }}-routes
  {{- end }}
  {{- with $routed.ports }}
  clusterPorts: {{ toJson . }}
  serveClusterIPs: true
  {{- end }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: {{ $name }}-nodes}
spec:
  vpc: {{ quote $name }}
  cidr: {{ $routed.natSourceCIDR }}
{{- end }}
{{- if $egress.enabled }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: NATGateway
metadata: {name: {{ quote $name }}}
spec:
  vpc: {{ quote $name }}
  {{- with $egress.allowedPrivateCIDRs }}
  allowedPrivateCIDRs: {{ toJson . }}
  {{- end }}
  {{- /* An empty list allows nothing, so it must not be left out. */}}
  {{- if hasKey $egress "allowedDomains" }}
  allowedDomains: {{ toJson $egress.allowedDomains }}
  {{- end }}
{{- end }}
{{- if $routes }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: RouteTable
metadata: {name: {{ $name }}-routes}
spec:
  vpc: {{ quote $name }}
  routes:
  {{- toYaml $routes | nindent 2 }}
{{- end }}
