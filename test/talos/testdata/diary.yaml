# A cluster-scoped custom resource that always claims to be ready. The test plays its operator.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: diaries.lab.test}
spec:
  group: lab.test
  scope: Cluster
  names: {kind: Diary, plural: diaries}
  versions:
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: lab.test/v1
kind: Diary
metadata: {name: boots}
status: {conditions: [{type: Ready, status: "True"}]}
