{{- $agent := include "atoll.agent" . | fromYaml }}
{{- if $agent.enabled }}
{{- if lt (int $agent.minNodes) 1 }}{{ fail "agent.minNodes must be at least 1, or a drain could remove the last node" }}{{ end }}
# A drain skips the pods of a DaemonSet, so the agents are a Deployment. They scale it to one pod for each machine.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "atoll.agentSelector" . | nindent 6 }}
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
  template:
    metadata:
      labels: {{- include "atoll.agentSelector" . | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-agent
      # The agent reaches the nodes at their machines' addresses, as they reach each other.
      hostNetwork: true
      terminationGracePeriodSeconds: {{ int $agent.drainTimeoutSeconds }}
      {{- include "atoll.podSpec" . | nindent 6 }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "atoll.agentSelector" . | nindent 18 }}
      containers:
        - name: agent
          image: {{ include "atoll.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- $program := "/usr/share/atoll/deploy/container/agent/agent.sh" }}
          command: [{{ $program }}, run]
          lifecycle:
            preStop:
              exec: { command: [{{ $program }}, drain-hook] }
          readinessProbe:
            exec: { command: [test, -e, /run/agent/ready] }
            periodSeconds: 10
            timeoutSeconds: 10
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # The data directory is private to the node's user.
            capabilities: { drop: [ALL], add: [DAC_READ_SEARCH] }
          env:
            - { name: MACHINE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: RELEASE, value: {{ .Release.Name | quote }} }
            - { name: NAMESPACE, value: {{ .Release.Namespace | quote }} }
            - { name: REGION, value: {{ .Values.region | quote }} }
            - { name: BASE_PORT, value: {{ .Values.basePort | quote }} }
            - { name: MIN_NODES, value: {{ $agent.minNodes | quote }} }
            - { name: FOUNDER, value: {{ .Values.founder | quote }} }
            - { name: PEER, value: {{ (.Values.env).ATOLL_PEER | default "" | quote }} }
            - { name: TMPDIR, value: /run/agent }
          resources: {{- toYaml $agent.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/atoll, readOnly: true }
            - { name: runner, mountPath: /var/lib/atoll.runner, readOnly: true }
            - { name: agent, mountPath: /run/atoll-agent }
            - { name: scratch, mountPath: /run/agent }
      volumes:
        - { name: data, hostPath: { path: {{ .Values.paths.data | quote }}, type: DirectoryOrCreate } }
        - { name: runner, hostPath: { path: {{ .Values.paths.runner | quote }}, type: DirectoryOrCreate } }
        - { name: agent, hostPath: {{ include "atoll.agentPath" . }} }
        - { name: scratch, emptyDir: { medium: Memory } }
---
# An agent is ready while its node is a working member, so the next drain waits for the previous machine's replacement.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "atoll.agentSelector" . | nindent 6 }}
---
# The agents fill the next two objects. Like the nodes' disks, both outlive the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-state
  labels: {{- include "atoll.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- include "atoll.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
{{- end }}
