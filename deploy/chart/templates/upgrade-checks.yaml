{{- /* The version is a key, and not a value, so that a user's copy of an older values.yaml does not replace it. */}}
{{- if not (hasKey (.Values.defaultsOf | default dict) .Chart.AppVersion) }}
{{- fail "--reuse-values would keep the defaults of another version of this chart, which may be unsafe (use --reset-then-reuse-values, which keeps only the values that you have set)" }}
{{- end }}

{{- /* The values with which 0.13.0 ran packages in its daemons. Only `juneau manifests --values` still reads them. */}}
{{- $old := list }}
{{- range list "services" "serviceEnv" "serviceSecrets" "serviceReloadOnSecret" "serviceState" "serviceWorkers" "serviceMemoryMiB" "serviceTmpMiB" "serviceMetrics" "serviceAddresses" }}
{{- if get $.Values . }}{{ $old = append $old . }}{{ end }}
{{- end }}
{{- with $old }}
{{- fail (printf "%s: the chart no longer runs packages of services, so they would stop.\n%s" (join ", " .) ($.Files.Get "package-steps.txt")) }}
{{- end }}

{{- /* Refusals that the tags of images decide. If a tag tells no version, the preflight's Job asks the image itself. */}}
{{- $installed := include "juneau.runningImages" . | splitList " " }}
{{- range dig "spec" "template" "spec" "containers" list (lookup "apps/v1" "DaemonSet" "juneau-system" "juneau-node") }}
{{- $installed = append $installed .image }}
{{- end }}
{{- range $installed }}
{{- with include "juneau.versionOf" . }}
{{- if semverCompare (print "<" (include "juneau.oldestInstalled" $)) . }}
{{- fail (include "juneau.tooOld" .) }}
{{- end }}
{{- end }}
{{- end }}

{{- $image := (include "juneau.image" . | fromYaml).image }}
{{- with include "juneau.versionOf" $image }}
{{- if semverCompare (print "<" $.Chart.AppVersion) . }}
{{- fail (printf "%s: %s" $image (include "juneau.imageTooOld" $)) }}
{{- end }}
{{- end }}
