{{- define "atoll.selector" -}}
app.kubernetes.io/name: atoll
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "atoll.labels" -}}
{{ include "atoll.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- /* The name differs, because the DaemonSet and the Services select every pod with the labels above. */}}
{{- define "atoll.agentSelector" -}}
app.kubernetes.io/name: atoll-agent
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
