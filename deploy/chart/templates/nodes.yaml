{{- $name := include "starling.name" . }}
{{- $settings := include "starling.settings" . | fromJson }}
{{- $port := dict }}
{{- range list "listen" "admin" "peer" "gossip" }}{{ $_ := set $port . (get $settings . | splitList ":" | last) }}{{ end }}
{{- $standby := dict }}
{{- if (.Values.standby).repository }}{{ $standby = .Values.standby }}{{ end }}
{{- if hasKey $settings "standby" }}
{{- fail "settings.standby would leave the pods unready: use standby.repository" }}
{{- else if and $standby (not (or $standby.claimName $standby.credentialsSecretName $standby.serviceAccountName)) }}
{{- fail "a standby needs access to its repository: set standby.claimName, standby.credentialsSecretName or standby.serviceAccountName" }}
{{- end }}
{{- $wait := .Values.okToStopWaitSeconds | default 600 | int }}
{{- if .Values.requireZone }}
{{- if hasKey $settings "zone" }}
{{- fail "requireZone takes each node's zone from its machine, but settings.zone gives all nodes the same zone: remove one of them" }}
{{- end }}
{{- if semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version }}
{{- fail (printf "requireZone needs Kubernetes 1.35 or later, not %s: upgrade Kubernetes (for helm template, pass --kube-version), or remove requireZone and assign zones with starling cluster set" .Capabilities.KubeVersion.Version) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # Start all pods together, because no node of a new cluster is ready until all of them are running.
  podManagementPolicy: Parallel
  # Other nodes need up to ten seconds to reach a node at a new address. Older Kubernetes releases ignore this field
  # with the Parallel policy; the preStop hook covers those.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "starling.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "starling.labels" . | nindent 8 }}
      annotations:
        starling/settings: {{ list $settings (include "starling.domain" .) | toJson | sha256sum }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ $key | quote }}: {{ $value | quote }}
        {{- end }}
    spec:
      enableServiceLinks: false
      {{- with $standby.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add $wait 60 }}
      {{- with include "starling.scheduling" . | trim }}{{ nindent 6 . }}{{ end }}
      securityContext: {{- include "starling.podSecurity" . | nindent 8 }}
      {{- if .Values.requireZone }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: topology.kubernetes.io/zone, operator: Exists}]
      {{- end }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "starling.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: starling
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args: [serve, --config=/etc/starling/$(STARLING_NAME).toml]
          env:
            - name: STARLING_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: STARLING_ADVERTISE_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: STARLING_SECRET_FILE, value: /run/starling/secret}
            {{- /* Variables override the file, so these two are set only if the settings lack them. */}}
            {{- if not (hasKey $settings "zone") }}
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Elsewhere the zone is empty.
            - name: STARLING_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- if not (hasKey $settings "shutdown-delay") }}
            # The Service keeps sending requests for a moment after a pod is deleted.
            - {name: STARLING_SHUTDOWN_DELAY, value: 5s}
            {{- end }}
            {{- if ne $port.listen "8701" }}
            # The default endpoint for commands that are run with kubectl exec.
            - {name: STARLING_ENDPOINT, value: "127.0.0.1:{{ $port.listen }}"}
            {{- end }}
            {{- with $standby.repository }}
            - {name: STARLING_STANDBY, value: {{ quote . }}}
            - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
            {{- end }}
            {{- if $standby.caSecretName }}
            - {name: AWS_CA_BUNDLE, value: /run/standby-ca/ca.crt}
            {{- end }}
            {{- if $standby.keySecretName }}
            - {name: STARLING_STANDBY_KEY_FILE, value: /run/standby-key/key}
            {{- end }}
          {{- with $standby.credentialsSecretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: client, containerPort: {{ $port.listen }}}
            - {name: admin, containerPort: {{ $port.admin }}}
            - {name: peer, containerPort: {{ $port.peer }}}
            - {name: gossip, containerPort: {{ $port.gossip }}}
            - {name: gossip-udp, containerPort: {{ $port.gossip }}, protocol: UDP}
          # A rolling update ignores the disruption budget, and may delete a pod while another one is down.
          # This hook keeps the deleted pod's node running until the cluster can spare it.
          lifecycle:
            preStop:
              exec:
                command: [/bin/starling, cluster, ok-to-stop, --self, "--endpoint=127.0.0.1:{{ $port.listen }}", --wait={{ $wait }}s]
          # A pod is ready when its node can serve requests and has its own data. So a pod with an empty volume holds back
          # rolling updates and evictions until it has copied its data, and the failure of one pod leaves the others ready.
          # A pod with a full disk stays ready, so that clients can still read and remove data.
          # There is no liveness probe: a node that cannot continue exits by itself, and a slow one must not be killed.
          readinessProbe:
            httpGet: {path: "/readyz?synced", port: client, httpHeaders: [{name: Prefer, value: allow-full}{{ if $standby }}, {name: Allow-Standby, value: "true"}{{ end }}]}
            periodSeconds: 5
            timeoutSeconds: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "starling.security" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/starling, readOnly: true}
            - {name: secret, mountPath: /run/starling, readOnly: true}
            {{- if (.Values.tls).secretName }}
            - {name: tls, mountPath: /run/tls, readOnly: true}
            {{- end }}
            {{- if .Values.requireZone }}
            # Nothing reads this mount. The kubelet refuses to start a container if a variable in subPathExpr is empty,
            # so the node cannot start without a zone, even where the label is not copied to the pod.
            - {name: require-zone, mountPath: /run/require-zone, subPathExpr: $(STARLING_ZONE), readOnly: true}
            {{- end }}
            {{- if $standby }}
            - {name: temporary, mountPath: /tmp}
            {{- end }}
            {{- if $standby.claimName }}
            - {name: repository, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- if $standby.caSecretName }}
            - {name: standby-ca, mountPath: /run/standby-ca, readOnly: true}
            {{- end }}
            {{- if $standby.keySecretName }}
            - {name: standby-key, mountPath: /run/standby-key, readOnly: true}
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        - name: secret
          secret: {secretName: {{ .Values.secretName }}, defaultMode: 0440}
        {{- with (.Values.tls).secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.requireZone }}
        - name: require-zone
          emptyDir: {}
        {{- end }}
        {{- if $standby }}
        - {name: temporary, emptyDir: {}}
        {{- end }}
        {{- with $standby.claimName }}
        - {name: repository, persistentVolumeClaim: {claimName: {{ quote . }}, readOnly: true}}
        {{- end }}
        {{- with $standby.caSecretName }}
        - {name: standby-ca, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- with $standby.keySecretName }}
        - {name: standby-key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "starling.selector" . | nindent 6 }}
