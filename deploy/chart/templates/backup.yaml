{{- if and (.Values.backup).follow (not .Values.backup.enabled) }}
{{- fail "backup.follow uses the repository of the scheduled backups: set backup.enabled=true" }}
{{- end }}
{{- if (.Values.backup).enabled }}
{{- $name := include "starling.name" . }}
{{- $backup := .Values.backup }}
{{- include "starling.requireAdminPort" (list . "backup.enabled") }}
{{- if not $backup.repository }}
{{- fail "backups need a repository: set backup.repository to s3://BUCKET/PREFIX, or to /backup/NAME together with backup.claimName" }}
{{- else if hasPrefix "s3://" $backup.repository }}
{{- if $backup.claimName }}
{{- fail "backup.repository is in S3, so the volume would stay empty: remove backup.claimName, or set backup.repository to /backup/NAME" }}
{{- else if not (or $backup.credentialsSecretName $backup.serviceAccountName) }}
{{- fail "backups to S3 need credentials: set backup.credentialsSecretName to a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or backup.serviceAccountName to an account with an IAM role" }}
{{- end }}
{{- else if not $backup.claimName }}
{{- fail "backups to a directory need a volume: set backup.claimName to an existing PersistentVolumeClaim" }}
{{- else if or $backup.credentialsSecretName $backup.caSecretName }}
{{- fail "backup.credentialsSecretName and backup.caSecretName apply only to S3: remove them, or set backup.repository to s3://BUCKET/PREFIX" }}
{{- end }}
{{- $create := list "backup" "create" $backup.repository (printf "--endpoint=%s:8701" $name) "--secret-file=/run/starling/secret" }}
{{- if $backup.withTokens }}
{{- $create = append $create "--with-tokens" }}
{{- end }}
{{- $steps := list $create (list "backup" "verify" $backup.repository) }}
{{- if $backup.keep }}
{{- $prune := list "backup" "prune" $backup.repository (printf "--keep=%d" (int $backup.keep)) }}
{{- if $backup.follow }}
{{- $prune = append $prune (printf "--window=%s" ($backup.window | default "7d")) }}
{{- end }}
{{- $steps = append $steps $prune }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "0 3 * * *" | quote }}
  timeZone: {{ $backup.timeZone | default "Etc/UTC" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ $backup.deadlineSeconds | default 21600 | int }}
      # Exit code 2 indicates a wrong argument, which a retry cannot fix. A failure policy also makes Kubernetes wait
      # until a terminating pod has stopped before it starts a replacement.
      podFailurePolicy:
        rules:
          - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
      template:
        metadata:
          # These differ from the nodes' labels, so that the Services and the disruption budget do not select this pod.
          labels:
            app.kubernetes.io/name: starling-backup
            app.kubernetes.io/instance: {{ .Release.Name | quote }}
        spec:
          restartPolicy: Never
          {{- include "starling.backupPod" . | nindent 10 }}
          # The image has no shell. Init containers ensure that a step starts only after the previous one has succeeded.
          initContainers:
            {{- range initial $steps }}
            {{- include "starling.backupContainer" (list $ .) | nindent 12 }}
            {{- end }}
          containers:
            {{- include "starling.backupContainer" (list . (last $steps)) | nindent 12 }}
{{- if $backup.follow }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-follow
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  replicas: 1
  # A new pod on another machine could not mount a volume that the old pod still uses.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: starling-follow
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: starling-follow
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      {{- include "starling.backupPod" . | nindent 6 }}
      containers:
        {{- $follow := concat (list "backup" "follow") (slice $create 2) }}
        {{- include "starling.backupContainer" (list . $follow) | nindent 8 }}
{{- end }}
{{- end }}

{{- /* The parts of a pod spec that the backup job and the follower share. */}}
{{- define "starling.backupPod" -}}
{{- $backup := .Values.backup -}}
enableServiceLinks: false
{{- with $backup.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
# The pod does not use the Kubernetes API. The token for an IAM role is mounted separately.
automountServiceAccountToken: false
{{- with include "starling.scheduling" . | trim }}{{ nindent 0 . }}{{ end }}
securityContext: {{- include "starling.podSecurity" . | nindent 2 }}
volumes:
  - name: secret
    secret: {secretName: {{ quote .Values.secretName }}, defaultMode: 0440}
  {{- with $backup.claimName }}
  - name: repository
    persistentVolumeClaim: {claimName: {{ quote . }}}
  {{- end }}
  {{- with $backup.caSecretName }}
  - name: ca
    secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
  {{- end }}
  {{- with $backup.keySecretName }}
  - name: key
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
  - {name: temporary, emptyDir: {}}
{{- end }}

{{- /* A container with access to the backup repository. The argument is a list: the root context, and the command's arguments. */}}
{{- define "starling.backupContainer" -}}
{{- $root := first . }}
{{- $args := last . }}
{{- $backup := $root.Values.backup -}}
- name: {{ index $args 1 }}
  image: {{ $root.Values.image | quote }}
  imagePullPolicy: {{ $root.Values.imagePullPolicy }}
  args: {{ toJson $args }}
  {{- with $backup.credentialsSecretName }}
  envFrom: [{secretRef: {name: {{ quote . }}}}]
  {{- end }}
  env:
    # If the Secret or the service account gives no credentials, the command must not fall back to the role of the machine.
    - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
    {{- if $backup.caSecretName }}
    - {name: AWS_CA_BUNDLE, value: /run/backup-ca/ca.crt}
    {{- end }}
    {{- if $backup.keySecretName }}
    - {name: STARLING_BACKUP_KEY_FILE, value: /run/backup-key/key}
    {{- end }}
  {{- with $backup.resources }}
  resources: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext: {{- include "starling.security" $root | nindent 4 }}
  volumeMounts:
    - {name: secret, mountPath: /run/starling, readOnly: true}
    - {name: temporary, mountPath: /tmp}
    {{- if $backup.claimName }}
    - {name: repository, mountPath: /backup}
    {{- end }}
    {{- if $backup.caSecretName }}
    - {name: ca, mountPath: /run/backup-ca, readOnly: true}
    {{- end }}
    {{- if $backup.keySecretName }}
    - {name: key, mountPath: /run/backup-key, readOnly: true}
    {{- end }}
{{- end }}
