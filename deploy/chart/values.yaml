# The image that deploy/Dockerfile builds. Push it to your own registry.
image: starling:latest
imagePullPolicy: IfNotPresent

# The number of nodes. Before you lower it, make the surplus nodes leave the cluster: see docs/deploy.md.
replicas: 3

# The name of a Secret that holds the cluster secret under the key "secret".
secretName: starling

# Additional settings for the nodes, as in node.toml: {default-r: one, redis: "0.0.0.0:6379"}
# Names in allowed-hosts are added to the certificates, along with the names of the Services.
settings: {}

# How long a deleted pod keeps its node running if stopping it would break a quorum. After that time it stops anyway.
okToStopWaitSeconds: 600

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

storage:
  size: 20Gi
  className: "" # empty selects the default storage class

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# These have the same meaning as in a pod spec. They apply to the nodes and to the upgrade hooks.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Additional annotations for the nodes' pods.
podAnnotations: {}
