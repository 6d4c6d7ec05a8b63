{{- if and (include "flightcache.tls" .) .Values.access.certificateIssuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "flightcache.certificate" . }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
spec:
  secretName: {{ include "flightcache.certificate" . }}
  issuerRef:
    {{- toYaml .Values.access.certificateIssuer | nindent 4 }}
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  # The names of the client service, and the names that the nodes advertise.
  dnsNames:
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.cluster.local
    - "*.{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc"
{{- end }}
