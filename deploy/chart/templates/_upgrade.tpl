{{/* The oldest release from which this chart upgrades. */}}
{{- define "juneau.oldestInstalled" -}}0.13.0{{- end -}}

{{/* Why an upgrade is refused. Argument: the installed version. */}}
{{- define "juneau.tooOld" -}}
{{- $oldest := include "juneau.oldestInstalled" . -}}
juneau {{ . }} is installed, and this chart upgrades only from {{ $oldest }} or later (first upgrade with the chart, the image and the changelog of {{ $oldest }}, and wait for: kubectl rollout status -n juneau-system daemonset/juneau-node)
{{- end -}}

{{/* Why the image that the values name is refused. */}}
{{- define "juneau.imageTooOld" -}}
the image is older than this chart, and would not understand its arguments (unset image.tag and image.digest, or rebuild your own image from the image of this release)
{{- end -}}

{{/* Prints the version in the tag of an image, if it has one. Images of other names may have versions of their own. */}}
{{- define "juneau.versionOf" -}}
{{- regexFind "(^|/)juneau:[0-9]+\\.[0-9]+\\.[0-9]+$" . | splitList ":" | last }}
{{- end -}}

{{/* Prints the images of the node daemons that serve, with spaces between them. A daemon that is not ready does not
count, because the upgrade may be what replaces its broken image. */}}
{{- define "juneau.runningImages" -}}
{{- $images := list }}
{{- range $pod := (lookup "v1" "Pod" "juneau-system" "").items }}
{{- if and (eq (dig "metadata" "labels" "app" "" $pod) "juneau-node") (not $pod.metadata.deletionTimestamp) }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- range $pod.spec.containers }}
{{- if eq .name "node" }}{{ $images = append $images .image }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $images | uniq | sortAlpha | join " " }}
{{- end -}}

{{/* Shell commands that set $version to the image's version, and succeed if that is older than the argument. */}}
{{- define "juneau.isOlderThan" -}}
version=`juneau --version | cut -d " " -f 2`; ! printf '%s\n' {{ . }} "$version" | sort --version-sort --check=quiet
{{- end -}}

{{/* A container's command, which runs `juneau` with the container's args unless the image is older than the chart. */}}
{{- define "juneau.juneauUnlessTooOld" -}}
command:
- sh
- -ec
- |
  juneau --version
  if {{ include "juneau.isOlderThan" .Chart.AppVersion }}; then
    echo {{ include "juneau.imageTooOld" . | quote }}
    exit 1
  fi
  exec juneau "$@"
- juneau  # $0
{{- end -}}

{{/* Further containers of the preflight's Job. If one fails, Helm prints its log and changes nothing. They are no init
containers, because Helm does not print the logs of those. */}}
{{- define "juneau.upgradeChecks" -}}
- name: objects
  {{- include "juneau.image" . | nindent 2 }}
  {{- include "juneau.juneauUnlessTooOld" . | nindent 2 }}
  args:
        - check-upgrade
        {{- if include "juneau.isStrict" . }}
        - --strict-tenancy
        {{- range dig "allowedServers" list (.Values.tenancy | default dict) }}
        - {{ printf "--allowed-server=%s" . | quote }}
        {{- end }}
        {{- end }}
  {{- include "juneau.restricted" . | nindent 2 }}
  volumeMounts:
  {{- include "juneau.volumeMounts" . | nindent 2 }}
{{- range $number, $image := include "juneau.runningImages" . | splitList " " | compact }}
- name: installed-version-{{ $number }}
  image: {{ quote $image }}
  imagePullPolicy: IfNotPresent
  terminationMessagePolicy: FallbackToLogsOnError
  command:
  - sh
  - -ec
  - |
    if {{ include "juneau.isOlderThan" (include "juneau.oldestInstalled" $) }}; then
      echo {{ include "juneau.tooOld" "$version" | quote }}
      exit 1
    fi
  {{- include "juneau.restricted" $ | nindent 2 }}
{{- end }}
{{- end -}}
