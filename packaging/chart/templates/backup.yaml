{{- if .Values.backup.url }}
{{- include "kv.checkBackupUrl" .Values.backup }}
{{- $labels := include "kv.labels" . | fromYaml }}
{{- range $key, $value := .Values.backup.podLabels }}
{{- if hasKey (include "kv.nodeLabels" $ | fromYaml) $key }}{{ fail (printf "remove %s from backup.podLabels: it selects the nodes" $key) }}{{ end }}
{{- $_ := set $labels $key $value }}
{{- end }}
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
  name: {{ include "kv.cronJobName" (dict "release" .Release.Name "command" $command) }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  schedule: {{ ternary "0 0 31 2 *" (include "kv.backupSchedule" .Values.backup) $reads | quote }}
  concurrencyPolicy: Forbid
  # Verify and restore are only templates for `kubectl create job --from`. Even if they are resumed, February 31 never comes.
  {{- if $reads }}
  suspend: true
  {{- end }}
  jobTemplate:
    spec:
      {{- if $reads }}
      backoffLimit: 0
      {{- else }}
      # The pauses add up to 150 s, which outlasts the lock of a backup that was killed.
      backoffLimit: 4
      # 2 is wrong usage. After 9 the backup is whole, and only pruning has failed.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {containerName: kv, operator: In, values: [2, 9]}
      {{- end }}
      template:
        metadata:
          labels: {{ include "kv.mapOfTexts" $labels }}
        spec:
          {{- include "kv.pod" . | nindent 10 }}
          {{- with include "kv.jobAccount" . }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          restartPolicy: Never
          containers:
            - name: kv
              {{- include "kv.container" . | nindent 14 }}
              command: {{ include "kv.listOfTexts" (concat $words (list .Values.backup.url) $options) }}
              env:
                - {name: KV_ENDPOINTS, value: {{ include "kv.endpoints" . | quote }}}
              {{- with .Values.backup.envSecret }}
              envFrom:
                - secretRef: {name: {{ include "kv.quoted" . }}}
              {{- end }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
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
            - {name: tmp, emptyDir: {}}
            {{- if $identity }}
            - name: identity
              secret: {secretName: {{ include "kv.quoted" $identity }}, defaultMode: 0440}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - name: user
              secret: {secretName: {{ include "kv.quoted" (ternary .Values.tls.adminSecret .Values.tls.backupSecret $restore) }}, defaultMode: 0440}
            {{- end }}
            {{- with .Values.backup.claim }}
            - name: backup
              persistentVolumeClaim: {claimName: {{ include "kv.quoted" . }}}
            {{- end }}
{{- end }}
{{- end }}
{{- end }}
