{{- if not .Values.configSecret }}
# The configuration is stored in a Secret, because it contains the access rules.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
stringData:
  flightcache.toml: |
    {{- include "flightcache.settings" . | nindent 4 | replace "    \n" "\n" }}
    {{- if .Values.tables }}
    {{- include "flightcache.tables" . | nindent 4 | replace "    \n" "\n" }}
    {{- end }}
    {{- if .Values.views }}
    {{- include "flightcache.views" . | nindent 4 | replace "    \n" "\n" }}
    {{- end }}
    {{- if .Values.access.enabled }}
    {{- include "flightcache.access" . | nindent 4 | replace "    \n" "\n" }}
    {{- end }}
{{- end }}
{{- if and .Values.access.enabled (not .Values.access.clusterSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "flightcache.cluster" . }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
data:
  # An upgrade keeps the existing value.
  secret: {{ lookup "v1" "Secret" .Release.Namespace (include "flightcache.cluster" .) | dig "data" "secret" (randAlphaNum 64 | b64enc) }}
{{- end }}
