{{- /*
Creates the cluster at the installation. The next upgrade deletes the job.
It can't be a post-install hook: `helm install --wait` runs those once the pods are ready, which needs the cluster.
*/}}
{{- if include "kv.createsCluster" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  # With the wait below, the nodes have about an hour to start.
  backoffLimit: 5
  template:
    metadata:
      labels: {{- include "kv.labels" . | nindent 8 }}
    spec:
      {{- include "kv.pod" . | nindent 6 }}
      {{- with include "kv.nodeAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: kv
          {{- include "kv.container" . | nindent 10 }}
          command: [kv, init, --wait, 10m]
          env:
            - {name: KV_ENDPOINTS, value: {{ include "kv.endpoints" . | quote }}}
          resources: {{ toJson .Values.backup.resources }}
      {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: user, mountPath: /etc/kv/user, readOnly: true}
      volumes:
        - name: user
          secret: {secretName: {{ include "kv.quoted" .Values.tls.adminSecret }}, defaultMode: 0440}
      {{- end }}
{{- end }}
