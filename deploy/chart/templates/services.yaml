{{- $name := include "starling.name" . }}
# The Service for clients. It routes to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
  {{- with .Values.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{- include "starling.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 8701, targetPort: client}
    {{- with .Values.settings.redis }}
    - {name: redis, port: 6379, targetPort: {{ splitList ":" . | last }}}
    {{- end }}
    {{- with get .Values.settings "redis-sentinel" }}
    - {name: sentinel, port: 26379, targetPort: {{ splitList ":" . | last }}}
    {{- end }}
---
# The headless Service for the nodes. It includes unready pods, because nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "starling.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 8801, targetPort: admin}
    - {name: peer, port: 8901, targetPort: peer}
    - {name: gossip, port: 9001, targetPort: gossip}
    - {name: gossip-udp, port: 9001, targetPort: gossip-udp, protocol: UDP}
