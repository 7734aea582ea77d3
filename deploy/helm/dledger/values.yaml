# docs/operations/kubernetes.md has the procedures. Install one cluster per namespace.

# Required: an image built from deploy/Dockerfile. Give each build a tag of its own.
image: ""
imagePullSecrets: []

# Clusters that share a Prometheus need different names. A rollout cannot change it.
clusterName: DefaultCluster
clusterDomain: cluster.local
# A new pod has a new address, and counts as ready only after this time. It must exceed the DNS
# cache's time to live, or a rollout would replace all pods before clients find the first.
warmUpSeconds: 45

# For all objects and pods, except the claims of the StatefulSets, whose templates cannot change.
commonLabels: {}
commonAnnotations: {}

# The platform assigns the user and group ids. Otherwise they are 10001.
openShift: false
# Added to the security context of each pod.
podSecurityContext: {}

# The account of all pods. They use no Kubernetes API, and mount no token for it.
serviceAccount:
  create: false
  # Empty: `dledger` if the account is created, and otherwise the namespace's default account.
  name: ""
  annotations: {}

networkPolicy:
  # Admit only the cluster's own pods to the Raft port. Outgoing traffic stays open.
  enabled: false
  # Who may reach the client ports and the metrics port, as in a policy's `from`. Empty: anyone.
  clients: []
  metrics: []

security:
  # none, permissive, report or enforcing. A running cluster moves one stage at a time.
  stage: enforcing
  # The Secret with the files of `dledger cluster secrets`.
  secret: dledger
  # A Secret with tls.crt, tls.key and ca.crt, to use in place of that command's certificate, as
  # from cert-manager. It needs the same names, and the usages `server auth` and `client auth`. Its
  # CA must serve only this cluster, because its certificates admit their holders to the Raft port.
  # To switch a running cluster, first trust both CAs: docs/security/tls.md#replace-the-ca.
  tlsSecret: ""

# Each entry can override any key of `brokers`.
brokerGroups:
  - name: broker-a

brokers:
  replicas: 3
  # Keys of broker.toml, such as `store: {retention_hours: 7d}`. Helm checks them as dledger
  # would, except for IPv6 addresses.
  settings: {}
  # To change the size, first delete the StatefulSet with --cascade=orphan. Change nothing else in
  # that upgrade, because most checks need the StatefulSet.
  storage: {size: 100Gi, className: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  # How to spread a broker group's replicas: required or preferred. `zones: required` needs three
  # zones, and a storage class with WaitForFirstConsumer.
  spread: {nodes: required, zones: preferred}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  # Further environment variables, such as `{name: DLEDGER_LOG_FORMAT, value: json}`.
  env: []

nameservers:
  replicas: 2
  storage: {size: 100Mi, className: ""}
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}
  spread: {nodes: preferred, zones: preferred}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  env: []

monitoring:
  # Create PodMonitors and a PrometheusRule. This needs the Prometheus Operator. The alert for
  # overdue backups also needs kube-state-metrics.
  enabled: false
  # The labels by which your Prometheus selects these objects.
  labels: {}
  interval: 15s

backup:
  # A cron schedule in UTC, such as "0 * * * *". Empty: no backups.
  schedule: ""
  # A restic location, such as s3:https://s3.example.com/bucket/mq. Each broker group has a
  # repository below it.
  repository: ""
  # The Secret with restic's variables: RESTIC_PASSWORD, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY.
  secret: dledger-backup
  image: restic/restic:0.18.1
  # Snapshots that are this much older than the newest are deleted.
  keepWithin: 7d
  # The ordinal of the replica that is copied, which must be running. Choose another if it has moved
  # to a node that cannot mount the backup's volume.
  replica: 0
  # The volume for a broker group's local copy. A restore takes one for each replica.
  storage: {size: 200Gi, className: ""}
  timeoutHours: 12
  alertAfterHours: 26
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 4Gi}

restore:
  # The id of a restic snapshot for each broker group. While this is set, no broker starts.
  snapshots: {}
  # The time to restore, such as 2026-01-31T12:00:00Z. Required with several broker groups, each of
  # which needs a backup from before it. Topics and other changes of its last minute can be missing.
  until: ""
  # Restore to that time even if the backup shows that a clock was wrong around it.
  ignoreClockErrors: false

# Allow a change that interrupts a running cluster. Pass it with --set, for one upgrade.
allowDowntime: false
