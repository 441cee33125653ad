# Every node, for those that join.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "atoll.selector" . | nindent 4 }}
  ports:
    - { name: mesh, port: 9103, protocol: UDP }
---
# Any node, for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  {{- with (.Values.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with (.Values.service).type }}
  type: {{ . }}
  {{- end }}
  selector: {{- include "atoll.selector" . | nindent 4 }}
  ports:
    {{- if not (include "atoll.httpsOnly" .) }}
    - { name: http, port: 9100, targetPort: http }
    {{- end }}
    - { name: https, port: 9101, targetPort: https, appProtocol: https }
    - { name: ssh, port: 9102, targetPort: ssh }
