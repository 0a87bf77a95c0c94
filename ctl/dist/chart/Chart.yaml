apiVersion: v2
name: blkrepl
description: Replicated block storage, with failover of pods within seconds
version: 0.5.0-dev
appVersion: 0.5.0-dev
# From 1.30 on, the API server stamps a pod's requests with its machine.
kubeVersion: ">=1.30.0-0"
