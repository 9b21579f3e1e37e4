# The defaults of the chart of release 0.1.2.
image: ""
imagePullSecrets: []
replicas: 3
members: 1
clusterId: ""
clusterDomain: cluster.local
tls:
  enabled: true
  nodeSecret: kv-node
  adminSecret: kv-admin
  backupSecret: kv-backup
storage:
  size: 20Gi
  className: ""
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}
env: []
stop:
  waitSeconds: 120
  delaySeconds: 5
onePerMachine: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
backup:
  url: ""
  schedule: "0 2 * * *"
  options: [--keep, "7"]
  restoreOptions: []
  identitySecret: ""
  envSecret: ""
  claim: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}
