# Made of deploy/helm/flightcache by ci/manifests: edit that. docs/guides/kubernetes.md says how to use it.
---
# Source: flightcache/templates/autoscaler.yaml
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: flightcache
  labels:
    app.kubernetes.io/name: flightcache
    app.kubernetes.io/instance: flightcache
    app.kubernetes.io/version: "0.1.5"
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: flightcache
  minReplicas: 3
  maxReplicas: 12
  metrics:
    # The metric is a number of nodes for the whole cluster. An average of one for each pod makes it the number of pods.
    - type: Object
      object:
        describedObject:
          apiVersion: v1
          kind: Service
          name: flightcache-nodes
        metric:
          name: flightcache_recommended_nodes
        target:
          type: AverageValue
          averageValue: "1"
  behavior:
    # A new node takes its slots warm, which costs the others: not many at once.
    scaleUp:
      stabilizationWindowSeconds: 60
      policies:
        - type: Pods
          value: 2
          periodSeconds: 120
    # A leaving node hands its hot chunks over: one after another, and only when the need has been low for long.
    scaleDown:
      stabilizationWindowSeconds: 1800
      policies:
        - type: Pods
          value: 1
          periodSeconds: 300
