apiVersion: v2
name: decoupled-diloco
description: Fault-tolerant PyTorch pre-training, with your own image and command
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.29.0-0"
