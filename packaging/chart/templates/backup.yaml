{{- if .Values.backup.url }}
{{- range $command := list "backup" "verify" "restore" }}
{{- $reads := ne $command "backup" }}
{{- $identity := and $reads $.Values.backup.identitySecret }}
{{- $restore := eq $command "restore" }}
{{- $words := ternary (list "kv" "backup" "verify") (list "kv" $command) (eq $command "verify") }}
{{- $options := get (dict "backup" $.Values.backup.options "restore" $.Values.backup.restoreOptions) $command | default list }}
{{- if $identity }}{{ $options = append $options "--identity=/etc/kv/identity/backup.key" }}{{ end }}
{{- with $ }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-{{ $command }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  schedule: {{ ternary "0 0 31 2 *" .Values.backup.schedule $reads | quote }}
  concurrencyPolicy: Forbid
  # Verify and restore are only templates for `kubectl create job --from`. Even if they are resumed, February 31 never comes.
  {{- if $reads }}
  suspend: true
  {{- end }}
  jobTemplate:
    spec:
      # Many backups of one night would crowd out the older ones.
      backoffLimit: {{ ternary 0 1 $reads }}
      template:
        metadata:
          labels: {{- include "kv.labels" . | nindent 12 }}
        spec:
          {{- include "kv.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: kv
              {{- include "kv.container" . | nindent 14 }}
              command: {{ concat $words (list .Values.backup.url) $options | toStrings | toJson }}
              env:
                - {name: KV_ENDPOINTS, value: {{ include "kv.endpoints" . | quote }}}
              {{- with .Values.backup.envSecret }}
              envFrom:
                - secretRef: {name: {{ . }}}
              {{- end }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                {{- if $identity }}
                - {name: identity, mountPath: /etc/kv/identity, readOnly: true}
                {{- end }}
                {{- if .Values.tls.enabled }}
                - {name: user, mountPath: /etc/kv/user, readOnly: true}
                {{- end }}
                {{- if .Values.backup.claim }}
                - {name: backup, mountPath: /backup}
                {{- end }}
          volumes:
            {{- if $identity }}
            - name: identity
              secret: {secretName: {{ $identity }}, defaultMode: 0440}
            {{- end }}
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
