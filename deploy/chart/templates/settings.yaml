{{- $name := include "starling.name" . }}
{{- $suffixes := list "" (print "." .Release.Namespace) (print "." .Release.Namespace ".svc") (print "." (include "starling.domain" .)) }}
# One configuration file for each node. The first node creates the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
data:
  {{- range $i := until (int .Values.replicas) }}
  {{- $settings := include "starling.settings" $ | fromJson }}
  {{- /* A node's certificate is valid for its allowed hosts, so they include every DNS name that leads to the pod. */}}
  {{- $hosts := get $settings "allowed-hosts" | default list }}
  {{- if not (kindIs "slice" $hosts) }}{{ $hosts = list $hosts }}{{ end }}
  {{- range $host := list $name (print $name "-nodes") (printf "%s-%d.%s-nodes" $name $i $name) }}
  {{- range $suffixes }}{{ $hosts = append $hosts (print $host .) }}{{ end }}
  {{- end }}
  {{- $_ := set $settings "allowed-hosts" $hosts }}
  {{ $name }}-{{ $i }}.toml: |
    {{- if eq $i 0 }}
    bootstrap = true
    expect = {{ $.Values.replicas }}
    {{- end }}
    {{- range $key, $value := $settings }}
    {{ $key }} = {{ if kindIs "float64" $value }}{{ int64 $value }}{{ else }}{{ toJson $value }}{{ end }}
    {{- end }}
  {{- end }}
