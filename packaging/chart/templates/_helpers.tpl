{{- define "kv.labels" -}}
app.kubernetes.io/name: kv
app.kubernetes.io/instance: {{ .Release.Name }}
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

{{- define "kv.pod" -}}
automountServiceAccountToken: false
{{- /* The links of a service `kv` would be variables KV_*, like the settings. */}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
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
