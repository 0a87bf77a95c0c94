{{- if and (include "blkrepl.metrics" .) (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1") -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: blkrepl, namespace: {{ quote .Release.Namespace }}, labels: {{ toJson .Values.monitoring.labels }}}
spec:
  # The alerts expect the job "blkrepl".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{ include "blkrepl.labels" "node" }}
  podMetricsEndpoints: [{port: http, honorLabels: true}]
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: blkrepl, namespace: {{ quote .Release.Namespace }}, labels: {{ toJson .Values.monitoring.labels }}}
spec: {{ .Files.Get "alerts.yml" | fromYaml | toJson }}
{{- end }}
