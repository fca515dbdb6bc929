{{/* The base name of all objects. It is truncated, because the pod names derived from it are also the node names. */}}
{{- define "starling.name" -}}
{{- $name := .Release.Name }}
{{- if not (contains "starling" $name) }}{{ $name = printf "%s-starling" (trunc 31 $name | trimSuffix "-") }}{{ end }}
{{- $name | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- define "starling.selector" -}}
app.kubernetes.io/name: starling
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "starling.labels" -}}
{{ include "starling.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The security context of every container that runs starling. */}}
{{- define "starling.security" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "starling.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65534
runAsGroup: 65534
fsGroup: 65534
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Where pods may run, and how they pull the image: the same for nodes, hooks and backups. */}}
{{- define "starling.scheduling" -}}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Values added after chart 0.3 also get their default in a template, because "helm upgrade --reuse-values" ignores values.yaml. */}}
{{- define "starling.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain | default "cluster.local" }}
{{- end }}
