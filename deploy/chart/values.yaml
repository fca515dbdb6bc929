# The image that deploy/Dockerfile builds. Push it to your own registry.
image: starling:latest
imagePullPolicy: IfNotPresent

# The number of nodes. Before you lower it, make the surplus nodes leave the cluster: see docs/deploy.md.
replicas: 3

# The name of a Secret that holds the cluster secret under the key "secret".
secretName: starling

# Additional settings for the nodes, as in node.toml: {redis: "0.0.0.0:6379"}
# In standalone mode, the default, redis-sentinel: "0.0.0.0:26379" adds a Sentinel port to the nodes and the Service.
# A standalone Redis database lives on only n nodes. With redis-mode: cluster, it is spread over all nodes.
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

# These have the same meaning as in a pod spec. They apply to the nodes, the upgrade hooks and the backup job.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Additional annotations for the nodes' pods.
podAnnotations: {}

# Annotations for the Service that clients use.
serviceAnnotations: {}

# Start a node only if it knows the zone of its machine. This needs Kubernetes 1.35 or later.
requireZone: false

tls:
  # A kubernetes.io/tls Secret with the certificate that clients see. If empty, the nodes issue their own certificates.
  secretName: ""

# A CronJob that backs up the cluster.
backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # s3://BUCKET/PREFIX, or a directory on the volume, such as /backup/shop.
  repository: ""
  # For a directory: an existing PersistentVolumeClaim, which is mounted at /backup.
  claimName: ""
  # For S3: a Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  # It may also set AWS_ENDPOINT_URL and AWS_REGION. The job does not use the machine's role.
  credentialsSecretName: ""
  # For S3 without static keys: an existing ServiceAccount that is bound to an IAM role.
  serviceAccountName: ""
  # For S3 with a private CA: a Secret that holds the CA certificate under the key "ca.crt".
  caSecretName: ""
  # To encrypt the backups: a Secret that holds a private age key under the key "key".
  keySecretName: ""
  # Include the hashes of the access tokens, so that applications can keep their tokens in a new cluster.
  withTokens: false
  # After a new backup has been verified, delete all but this many backups. 0 keeps all of them.
  keep: 0
  # Also run a follower, which stores a restore point every five seconds. It shares the repository with the job, so a volume
  # must be ReadWriteMany.
  follow: false
  # With follow, keep every restore point of this period. keep then counts the older backups, and 0 still deletes nothing.
  window: 7d
  # Stop a run after this time, so that it cannot block later runs forever.
  deadlineSeconds: 21600
  resources: {}

# With a repository, a new release runs as a standby of the cluster that is backed up there. The values are like those under backup.
standby:
  repository: ""
  claimName: ""
  credentialsSecretName: ""
  serviceAccountName: ""
  caSecretName: ""
  keySecretName: ""

# A ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A Secret that holds an access token with the metrics role under the key "token".
  secretName: ""
  # A Secret that holds the nodes' CA certificate under the key "ca.crt". If empty, secretName is used.
  caSecretName: ""
  # A DNS name in the nodes' certificate. It is required with tls.secretName.
  serverName: ""
  interval: "" # empty selects the interval of Prometheus
  # Labels by which your Prometheus selects ServiceMonitors, such as {release: prometheus}.
  labels: {}
