apiVersion: v2
name: starling
description: A leaderless key-value cluster
type: application
version: 0.9.0
appVersion: "0.9"
kubeVersion: ">=1.27.0-0"
