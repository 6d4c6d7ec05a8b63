{{- if .Values.autoscaling.enabled }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "flightcache.labels" . | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ .Release.Name }}
  minReplicas: {{ .Values.autoscaling.minNodes }}
  maxReplicas: {{ .Values.autoscaling.maxNodes }}
  metrics:
    # The metric is the number of nodes that the cluster needs. With a target of 1 per pod, the autoscaler runs that many pods.
    - type: Object
      object:
        describedObject:
          apiVersion: v1
          kind: Service
          name: {{ .Release.Name }}-nodes
        metric:
          name: flightcache_recommended_nodes
        target:
          type: AverageValue
          averageValue: "1"
  behavior:
    # Add few nodes at a time, because the existing nodes must send cached data to each new node.
    scaleUp:
      stabilizationWindowSeconds: 60
      policies:
        - type: Pods
          value: 2
          periodSeconds: 120
    # A leaving node must hand over its hot chunks, so remove one node at a time, and only after demand has stayed low.
    scaleDown:
      stabilizationWindowSeconds: 1800
      policies:
        - type: Pods
          value: 1
          periodSeconds: 300
{{- end }}
