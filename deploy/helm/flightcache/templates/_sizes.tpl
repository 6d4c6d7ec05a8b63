{{- /* Converts a size such as 4GiB to a number of MiB. */}}
{{- define "flightcache.mib" -}}
{{- $mib := get (dict "MiB" 1 "GiB" 1024 "TiB" 1048576) (regexFind "[MGT]iB$" .) -}}
{{- mul (regexFind "^[0-9]+" . | int) $mib -}}
{{- end }}

{{- /* A node's memory in MiB: the limits in the settings, plus overhead. `reserve` has the same default as in the server. */}}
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
