{{- /* Whether the nodes speak TLS: a word, or nothing. */}}
{{- define "flightcache.tls" -}}
{{- if and .Values.access.enabled (not .Values.access.plaintext) }}yes{{ end -}}
{{- end }}

{{- /* The Secret with the certificate. */}}
{{- define "flightcache.certificate" -}}
{{- .Values.access.certificateSecret | default (print .Release.Name "-tls") -}}
{{- end }}

{{- /* The Secret with what the nodes know each other by. */}}
{{- define "flightcache.cluster" -}}
{{- .Values.access.clusterSecret | default (print .Release.Name "-cluster") -}}
{{- end }}

{{- /* The server's settings, but for [tables], [views] and [access]: what the nodes are restarted for. */}}
{{- define "flightcache.settings" -}}
# IPv4 and IPv6.
listen = "[::]:50051"
admin = "[::]:50052"
{{- if .Values.postgres }}
postgres = "[::]:5432"
{{- end }}
{{- if not .Values.access.enabled }}
# Whoever reaches these ports may read, evict and drain.
open = true
{{- end }}
cluster = "{{ .Release.Name }}"
# Resolves to all nodes.
seed = ["{{ .Release.Name }}-nodes:50053"]
data_directory = "/var/lib/flightcache"
{{- with .Values.disk.capacity }}
disk = ["/var/cache/flightcache"]
disk_capacity = {{ toJson . }}
{{- end }}
{{- with .Values.writable }}
writable = {{ toJson . }}
{{- end }}
{{- with (.Values.scratch).capacity }}
scratch_capacity = {{ toJson . }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- with .Values.staleIfError }}
{{- if hasKey $.Values.settings "stale_if_error" }}{{ fail "staleIfError and settings.stale_if_error are the same setting: give one of them" }}{{ end }}
stale_if_error = {{ toJson . }}
{{- end }}
{{- range .Values.sources }}

[[source]]
url = {{ toJson .url }}
{{- if .discover }}
discover = true
{{- end }}
{{- with .freshness }}
freshness = {{ toJson . }}
{{- end }}
{{- with .staleIfError }}
stale_if_error = {{ toJson . }}
{{- end }}
{{- with .options }}
options = {{ include "flightcache.inline" . }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Names for SQL. The server reloads them when they change. */}}
{{- define "flightcache.tables" }}
[tables]
{{- range $name, $table := .Values.tables }}
{{ toJson $name }} = {{ if kindIs "map" $table }}{{ include "flightcache.inline" $table }}{{ else }}{{ toJson $table }}{{ end }}
{{- end }}
{{- end }}

{{- /* Views and their grants. The server reloads them with the tables. */}}
{{- define "flightcache.views" }}
[views]
{{- range $name, $view := .Values.views }}
{{ toJson $name }} = {{ if kindIs "map" $view }}{{ include "flightcache.inline" $view }}{{ else }}{{ toJson $view }}{{ end }}
{{- end }}
{{- end }}

{{- /* Who may do what. The server reads it again when it changes. */}}
{{- define "flightcache.access" }}
[access]
{{- if .Values.access.plaintext }}
plaintext = true
{{- else }}
certificate = "/run/flightcache/tls/tls.crt"
key = "/run/flightcache/tls/tls.key"
ca = "/run/flightcache/tls/ca.crt"
{{- end }}
cluster_secret = "/run/flightcache/cluster/secret"
{{- with .Values.access.issuer }}
issuer = {{ toJson . }}
audience = {{ toJson $.Values.access.audience }}
{{- end }}
{{- range .Values.access.roles }}

[[access.role]]
{{- range $key, $value := . }}
{{ $key }} = {{ if kindIs "map" $value }}{{ include "flightcache.inline" $value }}{{ else }}{{ toJson $value }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* An inline table of TOML. */}}
{{- define "flightcache.inline" -}}
{ {{- $comma := "" }}{{ range $key, $value := . }}{{ $comma }} {{ toJson $key }} = {{ toJson $value }}{{ $comma = "," }}{{ end }} }
{{- end }}
