{{- $name := .Release.Name -}}
{{- $egress := .Values.egress -}}
{{- $routed := .Values.routed -}}
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: {{ quote $name }}}
spec:
  allowedNamespaces:
    matchLabels: {kubernetes.io/metadata.name: {{ quote $name }}}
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
  {{- if $egress.enabled }}
  routeTable: {{ $name }}-egress
  {{- end }}
{{- if $routed.cidr }}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: {{ $name }}-routed}
spec:
  vpc: {{ quote $name }}
  cidr: {{ $routed.cidr }}
  {{- if $egress.enabled }}
  routeTable: {{ $name }}-egress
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
---
apiVersion: juneau.loutres.me/v1alpha1
kind: RouteTable
metadata: {name: {{ $name }}-egress}
spec:
  vpc: {{ quote $name }}
  routes:
  - dst: 0.0.0.0/0
    via: {type: natGateway, natGateway: {{ quote $name }}}
{{- end }}
