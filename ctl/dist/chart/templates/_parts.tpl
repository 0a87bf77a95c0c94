{{/* The labels of the component with this name. */}}
{{- define "blkrepl.labels" -}}
{app.kubernetes.io/name: blkrepl, app.kubernetes.io/component: {{ . }}}
{{- end }}

{{/* What all pods have. */}}
{{- define "blkrepl.pod" -}}
hostNetwork: true
enableServiceLinks: false
priorityClassName: system-node-critical
imagePullSecrets: [{{ range .Values.image.pullSecrets }}{name: {{ quote . }}}, {{ end }}]
{{- end }}

{{/* What all containers have. */}}
{{- define "blkrepl.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
env:
  - {name: BLKREPL_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
  {{- if .Values.apiServer.host }}
  - {name: KUBERNETES_SERVICE_HOST, value: {{ quote .Values.apiServer.host }}}
  - {name: KUBERNETES_SERVICE_PORT, value: {{ quote .Values.apiServer.port }}}
  {{- end }}
{{- end }}

{{- define "blkrepl.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Not empty if other machines may read the metrics. */}}
{{- define "blkrepl.metrics" -}}
{{- $wish := toString .Values.monitoring.enabled }}
{{- if or (eq $wish "true") (and (eq $wish "auto") (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1")) -}}
yes
{{- end }}
{{- end }}

{{/* Binds a Role in the namespace "in", or else a ClusterRole, to the account of its name. Its rules follow. */}}
{{- define "blkrepl.role" -}}
{{- $kind := ternary "ClusterRole" "Role" (empty .in) }}
{{- $metadata := dict "name" .name "annotations" (.annotations | default dict) }}
{{- if .in }}{{ $_ := set $metadata "namespace" .in }}{{ end -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ .name }}}
subjects: [{kind: ServiceAccount, name: {{ .name }}, namespace: {{ quote .of }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{ toJson $metadata }}
rules:
{{- end }}
