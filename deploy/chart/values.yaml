# The image that deploy/Dockerfile builds, in a registry of yours.
image: starling:latest
imagePullPolicy: IfNotPresent

# Nodes. Before there are fewer, the others must leave: see docs/deploy.md.
replicas: 3

# A Secret whose key "secret" is the secret of the cluster.
secretName: starling

# Further settings of the nodes, as in node.toml: {default-r: one, redis: "0.0.0.0:6379"}
# Names in allowed-hosts are added to the certificates, along with the names of the Services.
settings: {}

# How long a deleted pod keeps its node running while stopping it would cost a quorum. After that it stops anyway.
okToStopWaitSeconds: 600

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

storage:
  size: 20Gi
  className: "" # the cluster's default

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# As in a pod's spec. They apply to the nodes and to the upgrade hooks.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Further annotations for the nodes' pods.
podAnnotations: {}
