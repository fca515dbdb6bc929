apiVersion: v2
name: starling
description: A leaderless key-value cluster
type: application
version: 0.8.0
appVersion: "0.8"
kubeVersion: ">=1.27.0-0"
