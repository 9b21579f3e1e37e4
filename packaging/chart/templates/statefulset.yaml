{{- if lt (int .Values.replicas) 3 }}{{ fail "replicas must be at least 3: the first three pods are the cluster's initial nodes" }}{{ end }}
{{- include "kv.checkReleaseName" . }}
{{- /* Server-side apply, which Helm 4 uses, rejects a variable that is listed twice. */}}
{{- $overridden := list }}
{{- range .Values.env }}{{ $overridden = append $overridden .name }}{{ end }}
{{- if has "POD" $overridden }}{{ fail "remove POD from env: the chart sets it to the pod's name, from which it derives the node's addresses" }}{{ end }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ int .Values.replicas }}
  # No initial node is ready before all three run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kv.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kv.nodeLabels" . | nindent 8 }}
      annotations: {{ include "kv.mapOfTexts" .Values.podAnnotations }}
    spec:
      {{- include "kv.pod" . | nindent 6 }}
      {{- with include "kv.nodeAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.stop.waitSeconds .Values.stop.delaySeconds 20 }}
      {{- if .Values.onePerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "kv.nodeLabels" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "kv.nodeLabels" . | nindent 14 }}
      containers:
        - name: kv
          {{- include "kv.container" . | nindent 10 }}
          command: [kv-server, serve]
          env:
            {{- range include "kv.nodeVariables" . | fromYamlArray }}
            {{- if not (has .name $overridden) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
            {{- range .Values.env }}
            - {{ include "kv.variable" . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7101}
            - {name: peer, containerPort: 7201}
            - {name: http, containerPort: 7301}
          startupProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Not `kv status`, which fails while a restore keeps the cluster closed: the restore must reach the nodes.
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # A rollout ignores the disruption budget, and can take one pod while another is down.
            # Kubernetes expands no variables in a hook, so `kv` reads the node from KV_PEER.
            preStop:
              exec:
                command: [kv, node, can-stop, --wait, {{ int .Values.stop.waitSeconds }}s]
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kv}
            # With an emptyDir, `kubectl drain` would refuse to evict the pod.
            - {name: data, mountPath: /tmp, subPath: tmp}
      {{- if .Values.tls.enabled }}
            - {name: node, mountPath: /etc/kv/node, readOnly: true}
            - {name: user, mountPath: /etc/kv/user, readOnly: true}
      volumes:
        - name: node
          secret: {secretName: {{ include "kv.quoted" .Values.tls.nodeSecret }}, defaultMode: 0440}
        - name: user
          secret: {secretName: {{ include "kv.quoted" .Values.tls.adminSecret }}, defaultMode: 0440}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ include "kv.quoted" . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "kv.quoted" .Values.storage.size }}}
