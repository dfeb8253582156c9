kind: Tenant
metadata: {name: lab}
spec:
  kubernetesVersion: 1.33.4
  talosVersion: 1.12.6
  controlPlaneVIP: 10.77.0.10
  plugins: {cni: {type: none}}
  clusterDiscovery: {disabled: true}
  configPatches:
    - name: lab
      patch: |
        machine:
          time: {disabled: true}
          registries:
            mirrors:
              "*": {endpoints: ["http://10.77.0.1:5000"]}
          # The rest lets Kubernetes start and pass its probes on an emulated CPU.
          kubelet:
            extraConfig:
              featureGates: {KubeletCrashLoopBackOffMax: true}
              crashLoopBackOff: {maxContainerRestartPeriod: 30s}
        cluster:
          coreDNS: {disabled: true}
          apiServer:
            env: &gc {GOGC: "300"}
            auditPolicy: {apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: None}]}
            extraArgs: {enable-priority-and-fairness: "false"}
            resources: {requests: {cpu: 800m}} # The kubelet rejects requests beyond 1950m in total.
          controllerManager:
            env: *gc
            extraArgs:
              leader-elect: "false"
              tls-cert-file: /etc/serving.pem
              tls-private-key-file: /etc/serving.pem
              controllers: -garbagecollector,-resourcequota,-namespace,-horizontalpodautoscaling,-cronjob,-job,-statefulset,-attachdetach
            resources: {requests: {cpu: 500m}}
---
kind: NodeGroup
tenant: lab
metadata:
  name: control-plane
  labels: {rezuscloud.io/role: controlplane}
spec:
  count: 1
  providerClass: metal
  providerConfig: {addresses: [10.77.0.11]}
  machines: [{match: 10.77.0.11, hostname: control-plane}]
  configPatches:
    - name: scheduler # Talos's own pod has probes that an emulated scheduler rarely passes.
      patch: |
        machine:
          controlPlane: {scheduler: {disabled: true}}
          pods:
            - apiVersion: v1
              kind: Pod
              metadata: {name: scheduler, namespace: kube-system}
              spec:
                hostNetwork: true
                volumes: [{name: secrets, hostPath: {path: /system/secrets/kubernetes/kube-scheduler}}]
                containers:
                  - name: scheduler
                    image: registry.k8s.io/kube-scheduler:v1.33.4
                    command: [busybox, sh, -c]
                    args: # Like Talos's own pod, it restarts when its credentials change.
                      - |
                        trap exit TERM
                        busybox cp /secrets/kubeconfig /kubeconfig
                        kube-scheduler --kubeconfig=/kubeconfig --leader-elect=false --secure-port=0 &
                        while kill -0 $! && busybox cmp /secrets/kubeconfig /kubeconfig; do busybox sleep 3; done
                    volumeMounts: [{name: secrets, mountPath: /secrets}]
                    resources: {requests: {cpu: 100m}}
---
kind: NodeGroup
tenant: lab
metadata:
  name: workers
  labels: {rezuscloud.io/role: worker}
spec:
  count: 1
  providerClass: metal
  machines: [{match: 10.77.0.12, hostname: worker, address: 10.77.0.13/28, nameservers: [10.77.0.1]}]
---
kind: ConfigPatch
tenant: lab
metadata: {name: small-volume}
spec:
  targetMachine: workers-0
  # Talos never shrinks a volume, so this works only as part of the first configuration.
  patch: |
    apiVersion: v1alpha1
    kind: VolumeConfig
    name: EPHEMERAL
    provisioning: {maxSize: 5GiB}
