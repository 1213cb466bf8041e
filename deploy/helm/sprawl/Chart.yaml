apiVersion: v2
name: sprawl
description: The Kubernetes operator for the Sprawl message broker
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.29.0-0"
