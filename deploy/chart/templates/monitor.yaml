{{- if (.Values.serviceMonitor).enabled }}
{{- $name := include "starling.name" . }}
{{- $monitor := .Values.serviceMonitor }}
{{- include "starling.requireAdminPort" (list . "serviceMonitor.enabled") }}
{{- if not $monitor.secretName }}
{{- fail "Prometheus needs an access token and the CA certificate: set serviceMonitor.secretName to a Secret with the keys token and ca.crt" }}
{{- end }}
{{- if and (.Values.tls).secretName (not $monitor.serverName) }}
{{- fail "Prometheus must verify the certificate in tls.secretName: set serviceMonitor.serverName to a DNS name in that certificate" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (dict) ($monitor.labels | default dict) (include "starling.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "starling.selector" . | nindent 6 }}
  endpoints:
    # Only the headless Service has this port. It also lists the pods that are not ready.
    - port: admin
      path: /metrics
      scheme: https
      {{- with $monitor.interval }}
      interval: {{ . }}
      {{- end }}
      authorization:
        credentials: {name: {{ quote $monitor.secretName }}, key: token}
      tlsConfig:
        ca:
          secret: {name: {{ $monitor.caSecretName | default $monitor.secretName | quote }}, key: ca.crt}
        serverName: {{ $monitor.serverName | default (printf "%s.%s.svc" $name .Release.Namespace) | quote }}
      # The alerts treat each job as one cluster, so releases of the same name in two namespaces must not share a job.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ printf "%s/%s" .Release.Namespace $name | quote }}}
{{- end }}
