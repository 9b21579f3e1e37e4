apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  # In a cluster of any size, two nodes can be the majority of a shard.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kv.nodeLabels" . | nindent 6 }}
