# A secret in each place where a user can put one. An administrator can read those that begin with "planted".
kind: VirtualMachine
metadata: {name: web, labels: {tier: planted-in-label}, annotations: {note: planted-in-annotation}}
spec:
  image: debian
  userData: "#cloud-config\nruncmd:\n- echo planted-in-user-data > /etc/x\n"
  metadata: {name: planted-in-vm-metadata}
---
kind: VirtualMachine
metadata: {name: binary}
spec: {image: debian, userDataBase64: cGxhbnRlZC1pbi1iaW5hcnktZGF0YQ==} # planted-in-binary-data
---
kind: Image
metadata: {name: signed}
spec:
  rootfs:
    url: http://127.0.0.1:1/planted-in-url-path?signature=planted-in-url-query
    sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
---
kind: AddressPool
metadata: {name: lan}
spec: {ranges: [192.0.2.100-192.0.2.119], default: true}
---
kind: LoadBalancer
metadata: {name: front}
spec: {selector: app=web, ports: [{port: 80, healthCheck: {path: /planted-in-health-check}}]}
---
kind: Tenant
metadata: {name: prod}
spec:
  kubernetesVersion: 1.35.0
  configPatches: [{name: inline, patch: 'machine: {env: {A: planted-in-tenant-patch}}'}]
  addons:
    - name: shop
      chart: {repository: "https://charts.example.com/planted-in-repository", name: shop, version: 1.0.0}
      values: "database:\n  login: planted-in-helm-values\n"
    - name: settings
      manifest: "{apiVersion: v1, kind: Secret, metadata: {name: a, namespace: default}, stringData: {a: planted-in-manifest}}"
---
kind: ConfigPatch
tenant: prod
metadata: {name: proxy}
spec: {patch: 'machine: {env: {https_proxy: "http://ada:planted-in-patch@proxy"}}'}
---
kind: NodeGroup
tenant: prod
metadata: {name: metal, labels: {rezuscloud.io/role: worker}}
spec:
  count: 1
  providerClass: metal
  machines: [{match: 10.0.0.10, configPatches: [{name: vpn, patch: 'machine: {env: {B: planted-in-machine-patch}}'}]}]
---
kind: NodeGroup
tenant: prod
metadata: {name: cloud, labels: {rezuscloud.io/role: worker}}
spec:
  count: 1
  providerClass: openstack
  providerConfig: {image: planted-in-provider-config, flavor: small, network: tenants}
---
kind: Node
metadata: {name: edge, annotations: {note: planted-in-node-annotation}}
spec: {config: "variables: {REGION: planted-in-node-config}"}
---
kind: Stream
node: edge
metadata: {name: leaky}
spec: {config: {command: /usr/bin/true, args: [planted-in-stream-args], env: {A: planted-in-stream-env, B: planted-b}}}
---
kind: Rollout
metadata: {name: fleet}
spec: {selector: nowhere, config: {command: /usr/bin/true, args: [planted-in-rollout]}}
---
kind: FleetVariable
metadata: {name: region}
spec: {name: ZONE, value: planted-in-variable}
---
kind: Gadget
metadata: {name: new}
spec: {address: "https://ada:planted-in-address@example.com", phrase: planted-in-new-kind}
---
kind: Secret
metadata: {name: db}
spec: {selector: site=edge, value: hidden-stream-secret}
---
kind: User
metadata: {name: ada}
spec: {role: edit, password: hidden-password}
---
kind: NotificationChannel
metadata: {name: phone}
spec: {url: "ntfy://ntfy.example.com/hidden-topic"}
