image:
  # ctl/dist/image builds this image. Import it on each machine, or push it to your registry and name that here.
  repository: localhost/blkrepl
  # Empty: the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

storage:
  # The machines that store data. Empty: those with the label blkrepl.io/storage=data, or else up to three are chosen.
  machines: []
  # Machines that only vote. Two storage machines need one.
  witnesses: []
  # On each machine: its keys, the cluster state, and the volumes outside pools. It cannot change later.
  directory: /var/lib/blkrepl-csi
  # Pools on each machine that stores data, in LVM or in an existing directory. The first is the default:
  #   - {name: fast, volumeGroup: vg0/thin}
  #   - {name: large, directory: /mnt/large}
  pools: []

storageClass:
  create: true
  name: blkrepl
  # Whether claims without a class get this one.
  default: false
  reclaimPolicy: Delete
  # copies, minCopies, pool, checksums, durability, restoreAfter, via and fsType. They cannot change later.
  parameters: {}
  mountOptions: []

monitoring:
  # Serves metrics and the status page, without a password, on each storage machine's address, and makes a PodMonitor
  # and a PrometheusRule if the Prometheus operator is installed. auto: only with that operator.
  enabled: auto
  port: 7080
  # The labels by which your Prometheus selects those two objects, such as release: kube-prometheus-stack.
  labels: {}

# Lets the cluster's feature level rise to this one. After that, `helm rollback` to an older release breaks the cluster.
featureLevel: 0

# The kubelet's --root-dir, or a symbolic link to it.
kubeletDirectory: /var/lib/kubelet
# Where the machines keep their kernel's modules. Empty: you load nbd and tls yourself.
modulesDirectory: /lib/modules

# Only for machines that cannot reach the Service "kubernetes".
apiServer:
  host: ""
  port: 6443

# Set no memory limit: the kernel would kill the process that the machine needs to write its caches out.
resources:
  node:
    requests: {cpu: 200m, memory: 128Mi}
  controller:
    requests: {cpu: 20m, memory: 32Mi}
  agent:
    requests: {cpu: 50m, memory: 32Mi}
