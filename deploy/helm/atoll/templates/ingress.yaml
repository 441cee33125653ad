{{- if .Values.ingress.enabled }}
{{- $previews := printf "*.%s" .Values.previewDomain }}
{{- $httpsOnly := include "atoll.httpsOnly" . }}
{{- $defaults := empty $httpsOnly | ternary dict (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  {{- with merge (deepCopy (.Values.ingress.annotations | default dict)) $defaults }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with .Values.ingress.tlsSecret }}
  tls:
    - { hosts: [{{ $.Values.ingress.host | quote }}, {{ $previews | quote }}], secretName: {{ . | quote }} }
  {{- end }}
  rules:
    {{- range list .Values.ingress.host $previews }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: { service: { name: {{ $.Release.Name }}, port: { name: {{ if $httpsOnly }}https{{ else }}http{{ end }} } } }
    {{- end }}
{{- end }}
