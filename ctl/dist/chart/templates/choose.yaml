{{- $namespace := .Release.Namespace }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" }}
{{- $_ := set $hook "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
# Labels the storage machines. Its rights end with it.
apiVersion: batch/v1
kind: Job
metadata:
  name: blkrepl-choose
  namespace: {{ quote $namespace }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "blkrepl.labels" "choose" }}
    spec:
      {{- include "blkrepl.pod" . | nindent 6 }}
      serviceAccountName: blkrepl-choose
      restartPolicy: Never
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        - {key: node.kubernetes.io/unschedulable, operator: Exists}
      containers:
        - name: choose
          {{- include "blkrepl.container" . | nindent 10 }}
          {{- include "blkrepl.unprivileged" . | nindent 10 }}
          args:
            - choose
            {{- range .Values.storage.machines }}
            - {{ print "--data=" . | quote }}
            {{- end }}
            {{- range .Values.storage.witnesses }}
            - {{ print "--witness=" . | quote }}
            {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: blkrepl-choose, namespace: {{ quote $namespace }}, annotations: {{ toJson $hook }}}
{{ include "blkrepl.role" (dict "name" "blkrepl-choose" "of" $namespace "annotations" $hook) }}
  - {apiGroups: [""], resources: [nodes], verbs: [list, patch]}
{{ include "blkrepl.role" (dict "name" "blkrepl-choose" "of" $namespace "in" $namespace "annotations" $hook) }}
  - {apiGroups: [""], resources: [configmaps], verbs: [get, create]}
