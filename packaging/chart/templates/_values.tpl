{{/*
How values become text, and the checks that values.schema.json can't express.

`helm upgrade --reuse-values` keeps the defaults of the older chart, so a key that is newer than 0.1.2 may be missing.
*/}}

{{/* A value as text. Helm reads a file's numbers as floats, which print as 1e+08, and are exact only below 2^53. */}}
{{- define "kv.text" -}}
{{- if kindIs "float64" . }}
  {{- if ge . 9007199254740992.0 }}
    {{- fail (printf "the value %v has lost digits as a number: put it in quotes" .) }}
  {{- end }}
  {{- toJson . }}
{{- else if not (kindIs "invalid" .) }}
  {{- toString . }}
{{- end }}
{{- end }}

{{- define "kv.quoted" -}}
{{ include "kv.text" . | toJson }}
{{- end }}

{{- define "kv.listOfTexts" -}}
{{- $texts := list }}
{{- range . }}{{ $texts = append $texts (include "kv.text" .) }}{{ end }}
{{- toJson $texts }}
{{- end }}

{{- define "kv.mapOfTexts" -}}
{{- $texts := dict }}
{{- range $key, $value := . }}{{ $_ := set $texts $key (include "kv.text" $value) }}{{ end }}
{{- toJson $texts }}
{{- end }}

{{/* An entry of `env`. */}}
{{- define "kv.variable" -}}
{{- $variable := deepCopy . }}
{{- if hasKey . "value" }}{{ $_ := set $variable "value" (include "kv.text" .value) }}{{ end }}
{{- toJson $variable }}
{{- end }}

{{- define "kv.checkReleaseName" -}}
{{- /* A StatefulSet labels its pods with its name and 11 more characters, and a label has at most 63. */}}
{{- if gt (len .Release.Name) 52 }}
  {{- fail "give the release a name of at most 52 characters: Kubernetes could create none of its pods" }}
{{- end }}
{{- if contains "." .Release.Name }}
  {{- fail "give the release a name without a dot: it is also the name of a service" }}
{{- end }}
{{- end }}

{{/* As for `kv`, a URL is a directory unless a colon comes before its first slash. Jobs run in the directory /. */}}
{{- define "kv.checkBackupUrl" -}}
{{- $path := regexReplaceAll "^file:(//localhost)?" .url "" }}
{{- if not (regexMatch "^[^/]*:" $path) }}
  {{- if not (regexMatch "^/backup(/|$)" (clean (print "/" $path))) }}
    {{- fail "backup.url must be an object store, such as s3://BUCKET/PATH, or a directory under /backup" }}
  {{- end }}
  {{- if not .claim }}
    {{- fail "backup.url is a directory: set backup.claim to the PersistentVolumeClaim that holds it" }}
  {{- end }}
{{- end }}
{{- end }}
