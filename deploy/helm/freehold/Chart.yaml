apiVersion: v2
name: freehold
description: The server of the Freehold private cloud
type: application
version: 0.1.0
kubeVersion: ">=1.27.0-0"
