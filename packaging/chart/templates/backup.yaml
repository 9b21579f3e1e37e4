{{- if .Values.backup.url }}
{{- range $command := list "backup" "restore" }}
{{- $restore := eq $command "restore" }}
{{- $options := ternary $.Values.backup.restoreOptions $.Values.backup.options $restore }}
{{- with $ }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-{{ $command }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  schedule: {{ ternary "0 0 31 2 *" .Values.backup.schedule $restore | quote }}
  concurrencyPolicy: Forbid
  # The restore is only a template for `kubectl create job --from`. Even if it is resumed, February 31 never comes.
  suspend: {{ $restore }}
  jobTemplate:
    spec:
      backoffLimit: {{ ternary 0 6 $restore }}
      template:
        metadata:
          labels: {{- include "kv.labels" . | nindent 12 }}
        spec:
          {{- include "kv.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: kv
              {{- include "kv.container" . | nindent 14 }}
              command: {{ concat (list "kv" $command .Values.backup.url) $options | toStrings | toJson }}
              env:
                - {name: KV_ENDPOINTS, value: {{ include "kv.endpoints" . | quote }}}
              {{- with .Values.backup.envSecret }}
              envFrom:
                - secretRef: {name: {{ . }}}
              {{- end }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                {{- if .Values.tls.enabled }}
                - {name: user, mountPath: /etc/kv/user, readOnly: true}
                {{- end }}
                {{- if .Values.backup.claim }}
                - {name: backup, mountPath: /backup}
                {{- end }}
          volumes:
            {{- if .Values.tls.enabled }}
            - name: user
              secret: {secretName: {{ ternary .Values.tls.adminSecret .Values.tls.backupSecret $restore }}, defaultMode: 0440}
            {{- end }}
            {{- with .Values.backup.claim }}
            - name: backup
              persistentVolumeClaim: {claimName: {{ . }}}
            {{- end }}
{{- end }}
{{- end }}
{{- end }}
