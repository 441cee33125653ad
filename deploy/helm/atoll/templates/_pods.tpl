{{- /* After `helm upgrade --reuse-values`, the values of later charts are missing, so their defaults are repeated here. */}}
{{- define "atoll.agent" -}}
{{- $defaults := dict "enabled" true "minNodes" 2 "drainTimeoutSeconds" 86400 "resources" (dict "requests" (dict "cpu" "10m" "memory" "32Mi")) }}
{{- mergeOverwrite $defaults (.Values.agent | default dict) | toYaml }}
{{- end }}

{{- /* Expands to nothing if the nodes serve plain HTTP to other machines. */}}
{{- define "atoll.httpsOnly" -}}
{{- if kindIs "invalid" .Values.httpsOnly }}
{{- $service := lookup "v1" "Service" .Release.Namespace .Release.Name | default dict }}
{{- range dig "spec" "ports" list $service }}
{{- if eq .name "http" }}
{{- fail "this release accepts API keys over plain HTTP, which is no longer the default. Set httpsOnly=true once its clients use HTTPS, or httpsOnly=false to keep plain HTTP" }}
{{- end }}
{{- end }}true
{{- else if .Values.httpsOnly }}true
{{- end }}
{{- end }}

{{- /* Shared by the nodes and the agents, which must run on the same machines. */}}
{{- define "atoll.podSpec" -}}
# A Service named atoll would add ATOLL_* variables, which is the prefix of the node's settings.
enableServiceLinks: false
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with hasKey .Values "priorityClassName" | ternary .Values.priorityClassName "system-node-critical" }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{- define "atoll.image" -}}
"{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
{{- end }}

{{- /* The directory in which the agent instructs the node. It is in memory, so join tokens never reach a disk. */}}
{{- define "atoll.agentPath" -}}
{ path: "/run/atoll-agent/{{ .Release.Namespace }}/{{ .Release.Name }}", type: DirectoryOrCreate }
{{- end }}
