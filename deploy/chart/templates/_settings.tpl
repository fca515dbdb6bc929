{{/* The settings that all nodes share, as JSON: the chart's defaults, overridden by .Values.settings. */}}
{{- define "starling.settings" -}}
{{- $settings := dict "dir" "/data/node" "secret-file" "/run/starling/secret" "access" "closed" "rejoin-empty" true
  "listen" "0.0.0.0:8701" "admin" "0.0.0.0:8801" "peer" "0.0.0.0:8901" "gossip" "0.0.0.0:9001" }}
{{- /* The function "merge" cannot be used here, because it treats false and 0 as unset. */}}
{{- range $key, $value := .Values.settings }}
{{- if has $key (list "name" "advertise-host" "secret-file" "bootstrap" "expect") }}
{{- fail (printf "settings.%s cannot be set, because the chart chooses it for each pod: remove it" $key) }}
{{- end }}
{{- $_ := set $settings $key $value }}
{{- end }}
{{- /* A single node gets no seeds, because it would then refuse to create the cluster. */}}
{{- if and (gt (int .Values.replicas) 1) (not (hasKey $settings "seeds")) }}
{{- $_ := set $settings "seeds" (list (printf "%s-nodes:%s" (include "starling.name" .) (splitList ":" $settings.gossip | last))) }}
{{- end }}
{{- if (.Values.tls).secretName }}
{{- range $key, $file := dict "tls-cert" "tls.crt" "tls-key" "tls.key" }}
{{- if hasKey $settings $key }}
{{- fail (printf "settings.%s cannot be combined with tls.secretName, which provides that file: remove settings.%s" $key $key) }}
{{- end }}
{{- $_ := set $settings $key (print "/run/tls/" $file) }}
{{- end }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/* Fails if other pods cannot reach the admin port. The argument is a list: the root context, and the value that needs the port. */}}
{{- define "starling.requireAdminPort" -}}
{{- $admin := (include "starling.settings" (first .) | fromJson).admin }}
{{- if regexMatch `^(127\.|localhost:|\[::1\]:)` $admin }}
{{- fail (printf "%s needs the admin port, but other pods cannot reach %s: remove settings.admin, or use 0.0.0.0 in it" (last .) $admin) }}
{{- end }}
{{- end }}
