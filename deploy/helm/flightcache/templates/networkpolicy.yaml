{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "flightcache.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Allow traffic between the nodes.
    - from:
        - podSelector:
            matchLabels:
              {{- include "flightcache.selector" . | nindent 14 }}
      ports:
        - port: flight
        - port: gossip
          protocol: UDP
    # Allow traffic from clients and metrics scrapers.
    {{- range $port, $from := dict "flight" .Values.networkPolicy.clients "admin" .Values.networkPolicy.metrics }}
    {{- with $from }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: {{ $port }}
        {{- if and (eq $port "flight") $.Values.postgres }}
        - port: postgres
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
