apiVersion: v2
name: atoll
description: Sandboxes for untrusted code, with a node on each machine of the cluster
type: application
version: 0.6.0
appVersion: "0.6.0"
