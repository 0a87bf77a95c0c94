{{- $namespace := .Release.Namespace }}
{{- $kubelet := clean .Values.kubeletDirectory -}}
# Maps, formats and mounts, on each machine.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: blkrepl-agent, namespace: {{ quote $namespace }}}
spec:
  selector:
    matchLabels: {{ include "blkrepl.labels" "agent" }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  template:
    metadata:
      labels: {{ include "blkrepl.labels" "agent" }}
    spec:
      {{- include "blkrepl.pod" . | nindent 6 }}
      serviceAccountName: blkrepl-agent
      # To see who uses a device, whether a mount has reached the kubelet, and whether systemd shuts the machine down.
      hostPID: true
      terminationGracePeriodSeconds: 60
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: agent
          {{- include "blkrepl.container" . | nindent 10 }}
          args: [agent, {{ print "--kubelet-dir=" $kubelet | quote }}]
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.agent }}
          # The socket appears when the machine is admitted.
          startupProbe:
            exec: {command: [test, -S, {{ print $kubelet "/plugins_registry/csi.blkrepl.io@reg.sock" | quote }}]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1000000
          volumeMounts:
            - {name: keys, mountPath: /var/lib/blkrepl/host}
            - {name: run, mountPath: /run/blkrepl}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            {{- if .Values.modulesDirectory }}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            {{- end }}
      volumes:
        - {name: keys, hostPath: {path: {{ print .Values.storage.directory "/host" | quote }}, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/blkrepl, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - {name: dev, hostPath: {path: /dev}}
        {{- with .Values.modulesDirectory }}
        - {name: modules, hostPath: {path: {{ quote . }}}}
        {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: blkrepl-agent, namespace: {{ quote $namespace }}}
{{ include "blkrepl.role" (dict "name" "blkrepl-agent" "of" $namespace) }}
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [get, create]}
{{ include "blkrepl.role" (dict "name" "blkrepl-agent" "of" $namespace "in" "default") }}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
