# The service for clients. Any node can respond, and gives the client the addresses of the other nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
spec:
  {{- if .Values.cachePerZone }}
  # A client stays in the zone of the node that it reaches first.
  trafficDistribution: PreferClose
  {{- end }}
  selector:
    {{- include "flightcache.selector" . | nindent 4 }}
  ports:
    - name: flight
      port: 50051
      targetPort: flight
      appProtocol: {{ include "flightcache.tls" . | eq "yes" | ternary "https" "kubernetes.io/h2c" }}
  {{- if .Values.postgres }}
    - name: postgres
      port: 5432
      targetPort: postgres
  # A cancel request is a new connection, which has to reach the same node.
  sessionAffinity: ClientIP
  {{- end }}
---
# The headless service. Gossip and Prometheus use it to find the nodes, and clients reach a node as NODE.{{ .Release.Name }}-nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flightcache.selector" . | nindent 4 }}
  ports:
    - name: flight
      port: 50051
      targetPort: flight
      appProtocol: {{ include "flightcache.tls" . | eq "yes" | ternary "https" "kubernetes.io/h2c" }}
    - name: admin
      port: 50052
      targetPort: admin
    - name: gossip
      port: 50053
      targetPort: gossip
      protocol: UDP
