{{- $namespace := .Release.Namespace }}
{{- $directory := clean .Values.storage.directory }}
{{- range dig "spec" "template" "spec" "volumes" list (lookup "apps/v1" "DaemonSet" $namespace "blkrepl-node") }}
{{- if and (eq .name "directory") (ne .hostPath.path $directory) }}
{{- fail (print "the data is in " .hostPath.path "; keep storage.directory at that") }}
{{- end }}
{{- end -}}
# The node and the controller, on each storage machine.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: blkrepl-node, namespace: {{ quote $namespace }}}
spec:
  selector:
    matchLabels: {{ include "blkrepl.labels" "node" }}
  # A pod is ready when its replicas are in sync, so the next one may stop then.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  template:
    metadata:
      labels: {{ include "blkrepl.labels" "node" }}
      annotations: {kubectl.kubernetes.io/default-container: node}
    spec:
      {{- include "blkrepl.pod" . | nindent 6 }}
      serviceAccountName: blkrepl-node
      terminationGracePeriodSeconds: 120
      tolerations: [{operator: Exists}]
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: blkrepl.io/storage, operator: In, values: [data, witness]}]
      containers:
        - name: node
          {{- include "blkrepl.container" . | nindent 10 }}
          args:
            - node
            - --address=$(ADDRESS)
            - --http-port={{ .Values.monitoring.port }}
            - --feature-level={{ .Values.featureLevel }}
            {{- if include "blkrepl.metrics" . }}
            - --metrics
            {{- end }}
          # Container runtimes forbid io_uring otherwise.
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.node }}
          ports: [{name: http, containerPort: {{ .Values.monitoring.port }}}]
          readinessProbe:
            httpGet: {path: /ready, port: http{{ if not (include "blkrepl.metrics" .) }}, host: 127.0.0.1{{ end }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1
          lifecycle: {preStop: {exec: {command: [blkrepl-csi, linger]}}}
          volumeMounts:
            - {name: directory, mountPath: /var/lib/blkrepl}
            - {name: sockets, mountPath: /run/blkrepl}
            - {name: dev, mountPath: /dev}
            - {name: lvm-locks, mountPath: /run/lock/lvm}
            {{- if .Values.modulesDirectory }}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            {{- end }}
            {{- range $at, $pool := .Values.storage.pools }}{{ with $pool.directory }}
            - {name: pool-{{ $at }}, mountPath: {{ quote . }}, mountPropagation: HostToContainer}
            {{- end }}{{ end }}
        - name: controller
          {{- include "blkrepl.container" . | nindent 10 }}
          {{- include "blkrepl.unprivileged" . | nindent 10 }}
          args:
            - controller
            {{- range .Values.storage.pools }}
            - {{ print "--pool=" .name "=" (.volumeGroup | default .directory) | quote }}
            {{- end }}
          resources: {{ toJson .Values.resources.controller }}
          volumeMounts: [{name: sockets, mountPath: /run/blkrepl}]
      volumes:
        - {name: directory, hostPath: {path: {{ quote $directory }}, type: DirectoryOrCreate}}
        - {name: sockets, emptyDir: {medium: Memory}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: lvm-locks, hostPath: {path: /run/lock/lvm, type: DirectoryOrCreate}}
        {{- with .Values.modulesDirectory }}
        - {name: modules, hostPath: {path: {{ quote . }}}}
        {{- end }}
        {{- range $at, $pool := .Values.storage.pools }}{{ with $pool.directory }}
        - {name: pool-{{ $at }}, hostPath: {path: {{ quote . }}, type: Directory}}
        {{- end }}{{ end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: blkrepl-node, namespace: {{ quote $namespace }}}
{{ include "blkrepl.role" (dict "name" "blkrepl-node" "of" $namespace) }}
  - {apiGroups: [""], resources: [nodes, persistentvolumeclaims], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [get, list, watch, create]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests/approval], verbs: [patch]}
  - {apiGroups: [certificates.k8s.io], resources: [signers], resourceNames: [blkrepl.io/machine], verbs: [approve]}
{{ include "blkrepl.role" (dict "name" "blkrepl-node" "of" $namespace "in" $namespace) }}
  - {apiGroups: [""], resources: [configmaps, pods], verbs: [get, create]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [blkrepl-guard], verbs: [get]}
