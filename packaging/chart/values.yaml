# Required: the image with its tag, where you have pushed it.
image: ""
imagePullSecrets: []

# At least 3. Before you lower it, remove the last nodes with `kv node remove`.
replicas: 3
# Members in each pod. Give each 1.5 to 2 CPUs, and 2Gi.
members: 1
# After the first start, the id from `kv status`. Emptied nodes then never found a new cluster.
clusterId: ""
clusterDomain: cluster.local

# Secrets with ca.crt, tls.crt and tls.key.
tls:
  # false lets everybody who reaches a pod do everything.
  enabled: true
  # Names `kv-node`, the service, and *.RELEASE-nodes.NAMESPACE.svc.CLUSTER_DOMAIN.
  nodeSecret: kv-node
  # The user of `kv` inside the nodes' pods, and of restores. The check before a stop needs at least the right --monitor.
  adminSecret: kv-admin
  # A user with the right --backup.
  backupSecret: kv-backup

# Kubernetes allows no change of these after the installation.
storage:
  size: 20Gi
  className: ""

# A node takes half of the memory limit as its budget.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# Further settings, as in [{name: KV_READ_LEASE, value: "true"}].
env: []

stop:
  # How long a pod waits for the cluster to be able to do without it. Then it stops anyway.
  waitSeconds: 120
  # How long it then serves while unready, for balancers to notice.
  delaySeconds: 5

# false lets pods share a machine, whose failure can then stop the cluster.
onePerMachine: true
nodeSelector: {}
tolerations: []
podAnnotations: {}

backup:
  # Switches the CronJob on: an object store, or a directory under /backup.
  url: ""
  schedule: "0 2 * * *"
  options: [--keep, "7"]
  # Options of `kv restore`, for jobs from the CronJob RELEASE-restore.
  restoreOptions: []
  # With --encrypt-to: a secret with the file backup.key. Only jobs that verify or restore mount it.
  identitySecret: ""
  # A secret with the variables of the object store.
  envSecret: ""
  # A PersistentVolumeClaim to mount at /backup.
  claim: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}
