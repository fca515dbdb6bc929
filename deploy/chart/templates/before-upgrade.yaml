{{- $name := include "starling.name" . }}
{{- $nodes := list }}
{{- range $i := until (int .Values.replicas) }}{{ $nodes = append $nodes (printf "%s-%d" $name $i) }}{{ end }}

{{- /* Refuse to remove pods that are still members. The log names the command that makes them leave first. */}}
{{- $hooks := list (dict "name" "before-upgrade" "events" "pre-upgrade,pre-rollback" "args" (list (print "--only=" (join "," $nodes)))) }}

{{- /*
Refuse to start a rolling update while a member is down or catching up. A rollback is not checked, because it is the
remedy for a pod that an upgrade has broken. With fewer than three replicas, every restart breaks the quorum, so the check
could never pass.
*/}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" .Values.replicas }}
{{- if ge (min $running .Values.replicas (get .Values.settings "default-n" | default 3)) 3 }}
{{- $hooks = append $hooks (dict "name" "ok-to-stop" "events" "pre-upgrade" "args" (list "ok-to-stop" "--wait=10s")) }}
{{- end }}

{{- /* A standby has no quorums to protect. */}}
{{- if (.Values.standby).repository }}{{ $hooks = list }}{{ end }}

{{- range $weight, $hook := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $hook.name }}
  labels: {{- include "starling.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook.events }}
    helm.sh/hook-weight: {{ $weight | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 120
  template:
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with include "starling.scheduling" $ | trim }}{{ nindent 6 . }}{{ end }}
      # This search domain lets the second endpoint below resolve.
      dnsConfig: {searches: [{{ $name }}-nodes.{{ include "starling.domain" $ }}]}
      securityContext: {{- include "starling.podSecurity" $ | nindent 8 }}
      containers:
        - name: starling
          image: {{ $.Values.image | quote }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          args:
            - cluster
            {{- toYaml $hook.args | nindent 12 }}
            # The first pod is the fallback for releases of chart 0.3, whose certificates lack the name of the Service.
            - --endpoint={{ $name }}:8701,{{ $name }}-0:8701
            - --secret-file=/run/starling/secret
          securityContext: {{- include "starling.security" $ | nindent 12 }}
          volumeMounts:
            - {name: secret, mountPath: /run/starling, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: {{ $.Values.secretName }}, defaultMode: 0440}
{{- end }}
