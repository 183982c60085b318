apiVersion: v2
name: sheepdog-csi
description: Provides the volumes of an existing Sheepdog cluster to Kubernetes
type: application
version: "1.5.0"
appVersion: "1.5.0"
kubeVersion: ">=1.30.0-0"
