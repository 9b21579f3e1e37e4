# Clients begin here, at a ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  {{- if .Values.ipv6 }}
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  selector: {{- include "kv.nodeLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 7101}
    - {name: http, port: 7301}
---
# Gives each pod its name. Nodes must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "kv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- if .Values.ipv6 }}
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  selector: {{- include "kv.nodeLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 7101}
    - {name: peer, port: 7201}
    - {name: http, port: 7301}
    {{- range untilStep 1 (int .Values.members) 1 }}
    - {name: client-{{ add1 . }}, port: {{ add 7101 . }}}
    - {name: peer-{{ add1 . }}, port: {{ add 7201 . }}}
    {{- end }}
