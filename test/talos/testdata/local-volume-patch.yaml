---
kind: ConfigPatch
tenant: lab
metadata: {name: local-volumes}
spec:
  patch: |
    apiVersion: v1alpha1
    kind: VolumeConfig
    name: EPHEMERAL
    provisioning: {maxSize: 4GiB} # The disk has 8 GiB.
