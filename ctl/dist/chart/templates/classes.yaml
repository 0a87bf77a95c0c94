apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.blkrepl.io}
spec:
  # A grant keeps a second machine out, and moves within seconds. A VolumeAttachment would take minutes.
  attachRequired: false
  fsGroupPolicy: File
{{- with .Values.storageClass }}{{ if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  annotations: {storageclass.kubernetes.io/is-default-class: {{ quote .default }}}
provisioner: csi.blkrepl.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
{{- with .parameters }}
parameters: { {{- range $key, $value := . }}{{ quote $key }}: {{ quote $value }}, {{ end -}} }
{{- end }}
{{- if $.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1/VolumeSnapshotClass" }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ quote .name }}}
driver: csi.blkrepl.io
deletionPolicy: {{ .reclaimPolicy }}
{{- end }}
{{- end }}{{ end }}
