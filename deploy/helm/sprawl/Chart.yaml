apiVersion: v2
name: sprawl
description: The Kubernetes operator for the Sprawl message broker
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.29.0-0"
