# The chart refuses unknown values. A release name can have 52 characters; above 44, the CronJobs' names are shortened.
# To clear a value, make it empty, as in `--set clusterId=`. With `--reuse-values`, Helm ignores `null`.
# A drain of machines evicts one pod at a time.

# Required: the image with its tag, where you have pushed it.
image: ""
imagePullSecrets: []

# At least 3. Before you lower it, remove the last nodes with `kv node remove`.
replicas: 3
# Members in each pod. Give each 1.5 to 2 CPUs, and 2Gi.
members: 1
# `helm install` runs `kv init` in a job, unless `clusterId` is set or an earlier release has left its volumes.
# A rollback to revision 1 runs that job again.
# Set false with Argo CD and `helm template`, for which every sync is an installation, and run `kv init` yourself.
init: true
# Optional: the id from `kv status`. The nodes then belong to no other cluster.
clusterId: ""
clusterDomain: cluster.local
# true listens on IPv6 as well as IPv4. The machines' kernels must have IPv6.
ipv6: false

# Secrets with ca.crt, tls.crt and tls.key.
tls:
  # false lets everybody who reaches a pod do everything.
  enabled: true
  # Names `kv-node`, the service, and *.RELEASE-nodes.NAMESPACE.svc.CLUSTER_DOMAIN.
  nodeSecret: kv-node
  # The user of `kv` inside the nodes' pods, and of the jobs that create and restore the cluster: an administrator.
  adminSecret: kv-admin
  # A user with the right --backup.
  backupSecret: kv-backup
  # For podMonitor: a user with the right --monitor.
  metricsSecret: kv-metrics

# After the installation, `helm upgrade` alone can't change these. "Grow the volumes" in docs/deployment.md has the steps for `size`.
storage:
  size: 20Gi
  className: ""

# A node takes half of the memory limit as its budget.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# Further settings, as in [{name: KV_READ_LEASE, value: "true"}]. An entry replaces the chart's variable of the same name.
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

# The account of all pods. Without `create` and `name` they have the default of the namespace. None needs a role in Kubernetes.
serviceAccount:
  create: false
  # With `create`, by default RELEASE.
  name: ""
  annotations: {}

# Lets the Prometheus Operator scrape the nodes, as the job RELEASE.
# Without the operator, scrape port 7301 of each pod over HTTPS. In `tls_config`, use the CA and the certificate and key of the user
# `metrics`, and set `server_name` to RELEASE.NAMESPACE.svc. Relabel `__meta_kubernetes_namespace` as `namespace`.
podMonitor:
  enabled: false
  # The labels by which your Prometheus selects monitors.
  labels: {}
  # As in 15s. By default that of your Prometheus.
  interval: ""

# A failed backup is retried four times, except after wrong options (exit code 2) or failed pruning (9).
backup:
  # Switches the CronJob on: an object store, or a directory under /backup, which needs `claim`.
  url: ""
  # As for cron. By default every hour if `options` has --keep-hourly, and otherwise at 02:00.
  schedule: ""
  # Options of `kv backup`. Your list replaces this one, so repeat what to keep.
  options: [--keep-hourly, "24", --keep-daily, "7", --keep-weekly, "4", --keep-monthly, "3"]
  # Options of `kv restore`, for jobs from the CronJob RELEASE-restore.
  restoreOptions: []
  # With --encrypt-to: a secret with the file backup.key. Only jobs that verify or restore mount it.
  identitySecret: ""
  # A secret with the variables of the object store.
  envSecret: ""
  # A PersistentVolumeClaim to mount at /backup.
  claim: ""
  # An account for the jobs alone, so that the nodes get no access to the object store.
  serviceAccount:
    create: false
    # With `create`, by default RELEASE-backup.
    name: ""
    # For workload identity instead of `envSecret`, as in {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/kv-backup"}.
    annotations: {}
  # Workload identity on Azure also needs {azure.workload.identity/use: "true"}.
  podLabels: {}
  # Also for the job that runs `kv init`.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}
