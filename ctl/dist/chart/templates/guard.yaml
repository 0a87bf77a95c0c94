# The controller runs one such pod on each storage machine, and deletes it when a cordoned machine may stop.
apiVersion: v1
kind: PodTemplate
metadata: {name: blkrepl-guard, namespace: {{ quote .Release.Namespace }}}
template:
  metadata:
    labels: {app.kubernetes.io/name: blkrepl, app.kubernetes.io/component: guard, blkrepl.io/guard: "true"}
  spec:
    {{- include "blkrepl.pod" . | nindent 4 }}
    automountServiceAccountToken: false
    tolerations: [{operator: Exists}]
    containers:
      - name: guard
        {{- include "blkrepl.container" . | nindent 8 }}
        {{- include "blkrepl.unprivileged" . | nindent 8 }}
        args: [guard]
---
# A cluster has at most 64 nodes, so no guard is ever evicted.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: blkrepl-guard, namespace: {{ quote .Release.Namespace }}}
spec:
  minAvailable: 64
  selector:
    matchLabels: {blkrepl.io/guard: "true"}
