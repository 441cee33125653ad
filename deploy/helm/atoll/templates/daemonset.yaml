{{- $agent := include "atoll.agent" . | fromYaml }}
{{- $env := dict "ATOLL_PEER" (printf "%s-nodes.%s.svc:%d" .Release.Name .Release.Namespace (add .Values.basePort 3)) }}
{{- with (.Values.service).host }}
{{- $_ := set $env "ATOLL_ADVERTISE_HTTPS" (printf "https://%s:9101" .) }}
{{- $_ := set $env "ATOLL_ADVERTISE_SSH" (printf "%s:9102" .) }}
{{- end }}
{{- $env = mergeOverwrite $env (.Values.env | default dict) -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "atoll.selector" . | nindent 6 }}
  # Sandboxes end with their pod: `atoll node drain --strict` moves them first, and then you delete the pod.
  updateStrategy: { type: OnDelete }
  template:
    metadata:
      labels: {{- include "atoll.labels" . | nindent 8 }}
      # Karpenter would treat the machine as empty, and the Cluster Autoscaler would evict the pod during the drain hook.
      {{- $annotations := dict "karpenter.sh/do-not-disrupt" "true" "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false" }}
      annotations: {{- merge (deepCopy (.Values.podAnnotations | default dict)) $annotations | toYaml | nindent 8 }}
    spec:
      # Nodes keep their addresses, and sandboxes' networks are routed by the machine.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- include "atoll.podSpec" . | nindent 6 }}
      {{- $tolerations := .Values.tolerations | default list }}
      {{- if $agent.enabled }}
      # Karpenter's drain would wait forever for this annotated pod. With the toleration, it waits only for the agent's hook.
      {{- $tolerations = append $tolerations (dict "key" "karpenter.sh/disrupted" "operator" "Exists" "effect" "NoSchedule") }}
      {{- end }}
      {{- with $tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: node
          image: {{ include "atoll.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: { privileged: true }
          env:
            - { name: ATOLL_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: ATOLL_HOST, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: ATOLL_REGION, value: {{ .Values.region | quote }} }
            {{- if kindIs "slice" .Values.deniedNetworks }}
            - { name: ATOLL_DENIED_NETWORKS, value: {{ join "," .Values.deniedNetworks | quote }} }
            {{- end }}
            {{- with .Values.allowedNetworks }}
            - { name: ATOLL_ALLOWED_NETWORKS, value: {{ join "," . | quote }} }
            {{- end }}
            - { name: ATOLL_PREVIEW_DOMAIN, value: {{ .Values.previewDomain | quote }} }
            - { name: ATOLL_SETTINGS, value: {{ .Values.settings | quote }} }
            - { name: ATOLL_BASE_PORT, value: {{ .Values.basePort | quote }} }
            {{- if $agent.enabled }}
            - { name: ATOLL_AGENT, value: "true" }
            {{- else }}
            - { name: ATOLL_FOUNDER, value: {{ .Values.founder | quote }} }
            {{- end }}
            {{- if include "atoll.httpsOnly" . }}
            - { name: ATOLL_LISTEN_HTTP, value: "127.0.0.1:{{ .Values.basePort }}" }
            {{- end }}
            {{- range $name, $value := $env }}
            - { name: {{ $name | quote }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
          ports:
            - { name: http, containerPort: {{ .Values.basePort }} }
            - { name: https, containerPort: {{ add .Values.basePort 1 }} }
            - { name: ssh, containerPort: {{ add .Values.basePort 2 }} }
            - { name: mesh, containerPort: {{ add .Values.basePort 3 }}, protocol: UDP }
          readinessProbe:
            # With httpsOnly, this port is open only on loopback, which the pod shares with the kubelet.
            httpGet: { {{ if include "atoll.httpsOnly" . }}host: 127.0.0.1, {{ end }}path: /api/health, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/atoll }
            - { name: runner, mountPath: /var/lib/atoll.runner }
            - { name: cache, mountPath: /var/cache/atoll }
            - { name: devices, mountPath: /dev }
            - { name: join, mountPath: /run/secrets/atoll, readOnly: true }
            {{- if $agent.enabled }}
            - { name: agent, mountPath: /run/atoll-agent }
            {{- end }}
            {{- if .Values.filesSecret }}
            - { name: files, mountPath: /etc/atoll/secrets, readOnly: true }
            {{- end }}
      volumes:
        - { name: data, hostPath: { path: {{ .Values.paths.data | quote }}, type: DirectoryOrCreate } }
        - { name: runner, hostPath: { path: {{ .Values.paths.runner | quote }}, type: DirectoryOrCreate } }
        - { name: cache, hostPath: { path: {{ .Values.paths.cache | quote }}, type: DirectoryOrCreate } }
        - { name: devices, hostPath: { path: /dev } }
        - { name: join, secret: { secretName: {{ .Values.joinSecret | quote }}, optional: true } }
        {{- if $agent.enabled }}
        - { name: agent, hostPath: {{ include "atoll.agentPath" . }} }
        {{- end }}
        {{- with .Values.filesSecret }}
        - { name: files, secret: { secretName: {{ . | quote }} } }
        {{- end }}
