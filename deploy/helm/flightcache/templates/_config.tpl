{{- /* Renders a non-empty string if the nodes use TLS. */}}
{{- define "flightcache.tls" -}}
{{- if and .Values.access.enabled (not .Values.access.plaintext) }}yes{{ end -}}
{{- end }}

{{- /* The Secret with the certificate. */}}
{{- define "flightcache.certificate" -}}
{{- .Values.access.certificateSecret | default (print .Release.Name "-tls") -}}
{{- end }}

{{- /* The name of the Secret with which the nodes authenticate each other. */}}
{{- define "flightcache.cluster" -}}
{{- .Values.access.clusterSecret | default (print .Release.Name "-cluster") -}}
{{- end }}

{{- /* The settings whose change restarts the nodes: all except [tables], [views] and [access]. */}}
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
{{- if not (or (include "flightcache.diskClaim" $) (hasKey $.Values.settings "disk_persistent")) }}
# An emptyDir ends with its pod, so SIGTERM moves the cache to other nodes.
disk_persistent = false
{{- end }}
{{- end }}
{{- with .Values.writable }}
writable = {{ toJson . }}
{{- end }}
{{- with (.Values.scratch).capacity }}
scratch_capacity = {{ toJson . }}
{{- end }}
{{- include "flightcache.keys" .Values.settings }}
{{- with .Values.staleIfError }}
{{- if hasKey $.Values.settings "stale_if_error" }}{{ fail "staleIfError and settings.stale_if_error are the same setting: give one of them" }}{{ end }}
stale_if_error = {{ toJson . }}
{{- end }}
{{- range .Values.sources }}

[[source]]
url = {{ toJson .url }}
{{- include "flightcache.keys" (omit . "url" "freshness" "staleIfError") }}
{{- with .freshness }}
freshness = {{ toJson . }}
{{- end }}
{{- if and .staleIfError (hasKey . "stale_if_error") }}{{ fail "staleIfError and stale_if_error of a source are the same setting: give one of them" }}{{ end }}
{{- with .staleIfError }}
stale_if_error = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Named tables. The server reloads them when they change. */}}
{{- define "flightcache.tables" }}
[tables]
{{- range $name, $table := .Values.tables }}
{{ toJson $name }} = {{ include "flightcache.toml" $table }}
{{- end }}
{{- end }}

{{- /* Views and their grants. The server reloads them with the tables. */}}
{{- define "flightcache.views" }}
[views]
{{- range $name, $view := .Values.views }}
{{ toJson $name }} = {{ include "flightcache.toml" $view }}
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
{{- include "flightcache.keys" . }}
{{- end }}
{{- end }}

{{- /* Renders a line for each key of a map. It skips no value, because a template's `if` treats false, 0 and "" as missing. */}}
{{- define "flightcache.keys" }}
{{- range $key, $value := . }}
{{ $key }} = {{ include "flightcache.toml" $value }}
{{- end }}
{{- end }}

{{- /* Any value as TOML, in one line. */}}
{{- define "flightcache.toml" -}}
{{- if kindIs "map" . -}}
{ {{- $comma := "" }}{{ range $key, $value := . }}{{ $comma }} {{ toJson $key }} = {{ include "flightcache.toml" $value }}{{ $comma = "," }}{{ end }} }
{{- else if kindIs "slice" . -}}
[{{ range $at, $item := . }}{{ if $at }},{{ end }}{{ include "flightcache.toml" $item }}{{ end }}]
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}
