{{- define "kv.labels" -}}
app.kubernetes.io/name: kv
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Selects the nodes, and not the pods of backups. */}}
{{- define "kv.nodeLabels" -}}
{{ include "kv.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "kv.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The first three pods, with a port. The list does not depend on `replicas`, so scaling restarts no pod. */}}
{{- define "kv.founders" -}}
{{ range until 3 }}{{ if . }},{{ end }}{{ $.root.Release.Name }}-{{ . }}.{{ include "kv.domain" $.root }}:{{ $.port }}{{ end }}
{{- end }}

{{- define "kv.endpoints" -}}
{{ include "kv.founders" (dict "root" . "port" 7101) }}
{{- if .Values.tls.enabled }}?tls=/etc/kv/user/ca.crt&cert=/etc/kv/user/tls.crt&key=/etc/kv/user/tls.key{{ end }}
{{- end }}

{{/*
Not empty if this release is to create a cluster. A cluster id, or volumes that an earlier release has left, show that one
existed. If its data is gone, the nodes must not serve an empty cluster in its place.
*/}}
{{- define "kv.createsCluster" -}}
{{- $creates := and .Release.IsInstall .Values.init (not .Values.clusterId) }}
{{- range until 3 }}
  {{- if $creates }}
    {{- $creates = not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $.Release.Name .)) }}
  {{- end }}
{{- end }}
{{- if $creates }}true{{ end }}
{{- end }}

{{/* The variables that the chart sets for a node, unless `env` overrides them. */}}
{{- define "kv.nodeVariables" -}}
{{- $host := printf "$(POD).%s" (include "kv.domain" .) }}
- name: POD
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: KV_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
- {name: KV_PEERS, value: {{ include "kv.founders" (dict "root" . "port" 7201) | quote }}}
- {name: KV_PEER, value: "{{ $host }}:7201"}
- {name: KV_CLIENT_ADDRESS, value: "{{ $host }}:7101"}
- {name: KV_MEMBERS, value: {{ include "kv.quoted" .Values.members }}}
- {name: KV_STOP_DELAY_MS, value: "{{ mul .Values.stop.delaySeconds 1000 }}"}
- {name: KV_ENDPOINTS, value: {{ include "kv.endpoints" . | quote }}}
{{- with .Values.clusterId }}
- {name: KV_CLUSTER_ID, value: {{ include "kv.quoted" . }}}
{{- end }}
{{- if .Values.ipv6 }}
- {name: KV_CLIENT, value: "[::]:7101"}
- {name: KV_PEER_LISTEN, value: "[::]:7201"}
- {name: KV_HTTP, value: "[::]:7301"}
{{- end }}
{{- if .Values.tls.enabled }}
- {name: KV_TLS_CA, value: /etc/kv/node/ca.crt}
- {name: KV_TLS_CERT, value: /etc/kv/node/tls.crt}
- {name: KV_TLS_KEY, value: /etc/kv/node/tls.key}
{{- else }}
- {name: KV_INSECURE, value: "true"}
{{- end }}
{{- end }}

{{/* Kubernetes allows a CronJob 52 characters. The hash parts releases whose names begin alike. */}}
{{- define "kv.cronJobName" -}}
{{- $name := printf "%s-%s" .release .command }}
{{- if gt (len $name) 52 }}
  {{- $name = printf "%s-%s-%s" (trunc 35 .release) (sha256sum .release | trunc 8) .command }}
{{- end }}
{{- $name }}
{{- end }}

{{/* Backups are hourly only if the options keep them by the hour. Otherwise `--keep 7` would mean seven hours. */}}
{{- define "kv.backupSchedule" -}}
{{- $isHourly := contains "--keep-hourly" (toJson .options) }}
{{- .schedule | default (ternary "0 * * * *" "0 2 * * *" $isHourly) }}
{{- end }}

{{/* The names of the service accounts. An empty one stands for the default of the namespace. */}}
{{- define "kv.nodeAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.name }}{{ include "kv.text" $account.name }}
{{- else if $account.create }}{{ .Release.Name }}
{{- end }}
{{- end }}

{{- define "kv.jobAccount" -}}
{{- $account := .Values.backup.serviceAccount | default dict }}
{{- if $account.name }}{{ include "kv.text" $account.name }}
{{- else if $account.create }}{{ .Release.Name }}-backup
{{- else }}{{ include "kv.nodeAccount" . }}
{{- end }}
{{- end }}

{{- define "kv.pod" -}}
automountServiceAccountToken: false
{{- /* The links of a service `kv` would be variables KV_*, like the settings. */}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ include "kv.mapOfTexts" .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kv.container" -}}
image: {{ required "set image to where you have pushed kv's image" .Values.image | quote }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
