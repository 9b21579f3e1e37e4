{{- $accounts := list (dict "key" "serviceAccount" "values" .Values.serviceAccount "name" (include "kv.nodeAccount" .)) }}
{{- $accounts = append $accounts (dict "key" "backup.serviceAccount" "values" .Values.backup.serviceAccount "name" (include "kv.jobAccount" .)) }}
{{- $created := list }}
{{- range $accounts }}
{{- if (.values).create }}
{{- if has .name $created }}{{ fail "serviceAccount and backup.serviceAccount have the same name: create only one" }}{{ end }}
{{- $created = append $created .name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote .name }}
  labels: {{- include "kv.labels" $ | nindent 4 }}
  annotations: {{ include "kv.mapOfTexts" .values.annotations }}
automountServiceAccountToken: false
{{- else if (.values).annotations }}
{{- fail (printf "%s.annotations needs %s.create: the chart changes no account that exists" .key .key) }}
{{- end }}
{{- end }}
