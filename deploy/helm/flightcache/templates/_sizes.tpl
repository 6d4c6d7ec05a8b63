{{- /* A size of the settings, such as 4GiB, in MiB. */}}
{{- define "flightcache.mib" -}}
{{- $mib := get (dict "MiB" 1 "GiB" 1024 "TiB" 1048576) (regexFind "[MGT]iB$" .) -}}
{{- mul (regexFind "^[0-9]+" . | int) $mib -}}
{{- end }}

{{- /* Memory of a node in MiB: all that the settings allow, and what runs around it. The reserve's default is the server's. */}}
{{- define "flightcache.memory" -}}
{{- $capacity := include "flightcache.mib" .Values.settings.capacity | int -}}
{{- $reserve := max 256 (div $capacity 4) -}}
{{- with .Values.settings.reserve }}{{ $reserve = include "flightcache.mib" . | int }}{{ end -}}
{{- add $capacity $reserve (include "flightcache.mib" .Values.settings.sql_memory | int) (include "flightcache.mib" .Values.resources.overhead | int) -}}
{{- end }}

{{- /* Space for the disk cache in MiB: its capacity, and what the file system needs. */}}
{{- define "flightcache.disk" -}}
{{- $capacity := include "flightcache.mib" .Values.disk.capacity | int -}}
{{- add $capacity (div $capacity 32) 64 -}}
{{- end }}

{{- /* Space for scratch datasets in MiB: their quota, and what manifests and the file system need. */}}
{{- define "flightcache.scratch" -}}
{{- $capacity := include "flightcache.mib" .Values.scratch.capacity | int -}}
{{- add $capacity (div $capacity 16) 512 -}}
{{- end }}
