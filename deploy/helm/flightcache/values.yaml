# Every value of the chart. values.schema.json checks them, docs/guides/kubernetes.md says how to run the cluster.

image:
  # The image, registry included. Build it from deploy/image/Dockerfile.
  repository: flightcache
  # Its tag; empty for the chart's appVersion.
  tag: ""
  # When the host fetches it: Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
  # Names of Secrets with the registry's credentials.
  pullSecrets: []

# Nodes, without the autoscaler; with it, between autoscaling.minNodes and maxNodes.
nodes: 3

# What may be read: url (s3://, gs://, az://, abfss://), and if wanted any key of [[source]], such as freshness, full_schema or options.
# discover: true finds the tables of a source, and false excludes it (docs/reference/discovery.md).
# No secrets here: see credentialsSecret.
# The option int96: ns keeps the nanoseconds of INT96 timestamps.
sources:
  - url: s3://lake/

# Prefixes within the sources where clients may put and delete objects, such as s3://lake/out/. Roles need `write` too.
writable: []

# Datasets in the cluster, at scratch://NAME. Their TTLs and repair are keys of `settings`, such as scratch_max_ttl.
scratch:
  # Each node's quota, such as 16GiB; empty for no scratch datasets. With it, `sources` may be empty.
  capacity: ""
  # Class of claimed volumes, on which shards survive their pod. The data directory then needs a claim too. Empty for an emptyDir.
  storageClass: ""

# How long cached data is served beyond its freshness while its store is down, such as 1h. Empty for not at all.
staleIfError: ""

# Tables of SQL, by name. A change restarts no pod. Each is a URL, or has url and any other key of a table (docs/reference/tables.md):
#   trips: s3://lake/trips/
#   sales: {url: s3://lake/sales/, columns: [id BIGINT, "net DECIMAL(12, 2)"], partitioned_by: [day DATE]}
tables: {}

# Views, by name. A change restarts no pod. Each is a query, or has query and, if wanted, owner and grants (docs/reference/tables.md):
#   long_trips: SELECT * FROM trips WHERE miles > 100
#   zones: {query: SELECT DISTINCT zone FROM trips, owner: steward, grants: [analysts]}
views: {}

# Whether BI tools can connect as to PostgreSQL, at port 5432 of the Service: docs/reference/postgres.md.
postgres: false

# Who may do what: docs/guides/security.md.
access:
  # Whether the nodes authenticate their callers. If not, whoever reaches the nodes may read, evict and drain.
  enabled: true
  # true where a service mesh encrypts: the nodes then speak no TLS, and need no certificate.
  plaintext: false
  # Secret with the nodes' certificate: tls.crt, tls.key and ca.crt, as cert-manager writes them. Empty for RELEASE-tls.
  certificateSecret: ""
  # Issuer of cert-manager, as name and kind: the chart then asks it for the certificate.
  certificateIssuer: {}
  # Secret by which the nodes know each other: its key `secret` has one a line. Empty for one that the chart makes, which takes Helm itself:
  # where something else applies what Helm renders (Argo CD), name one of yours.
  clusterSecret: ""
  # OpenID Connect issuer whose tokens are taken, such as https://login.example/
  issuer: ""
  # Audience that these tokens name.
  audience: flightcache
  # Rights, and who has them: each has the keys of [[access.role]], such as name, read and tokens.
  roles: []

# Name of a Secret of yours whose key flightcache.toml is the whole configuration. The chart then makes none; memory and times still follow
# `settings`. `helm template` shows what the chart would have made.
configSecret: ""

networkPolicy:
  # Lets nobody else reach the nodes, if the cluster's network heeds such policies.
  enabled: true
  # Who reaches the Flight and PostgreSQL ports beside the nodes, as Kubernetes writes `from`: all pods of the release's namespace.
  clients:
    - podSelector: {}
  # Who reads metrics: all pods of the cluster.
  metrics:
    - namespaceSelector: {}

# Keys of the server's TOML file, also catalog, warm and prices; `flightcache-server --print-config` shows them. The chart itself sets listen, admin, gossip,
# advertise, cluster (the release's name), seed, data_directory, cores, open and access. Sizes here are in MiB, GiB or TiB, for the memory limit is made of them.
settings:
  # Bytes of cached chunks, on each node. `reserve` comes on top: by default a quarter of it, at least 256MiB.
  capacity: 4GiB
  # Memory of all running SQL statements together.
  sql_memory: 512MiB
  # What they may spill to the node's disk, in an emptyDir.
  sql_spill: 8GiB
  # How long running requests may go on after SIGTERM, in seconds.
  drain: 30s
  # How old an answer may be: immutable, ttl=TIME or always.
  freshness: ttl=60s
  # Owners of each slot. 2 keeps every chunk twice, and no query fails when one node does.
  replicas: 1
  # text, or json for one object a line.
  log_format: json

# Variables for the server, as name: value: AWS_REGION, AWS_ENDPOINT_URL, AZURE_STORAGE_ACCOUNT_NAME and the like. No secrets, and no settings.
env:
  # The AWS region that is tried first. A bucket in another one is found by itself.
  AWS_REGION: us-east-1

# Name of a Secret in the same namespace whose keys become variables: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY,
# GOOGLE_SERVICE_ACCOUNT_KEY, or AZURE_STORAGE_ACCOUNT_KEY. Empty with workload identity (below), or an instance profile.
credentialsSecret: ""

serviceAccount:
  # Workload identity. EKS Pod Identity needs no annotation.
  #   EKS  eks.amazonaws.com/role-arn: arn:aws:iam::ACCOUNT:role/ROLE
  #   GKE  iam.gke.io/gcp-service-account: NAME@PROJECT.iam.gserviceaccount.com
  #   AKS  azure.workload.identity/client-id: CLIENT_ID (the chart adds the pod label that goes with it)
  annotations: {}

resources:
  # CPU that a node asks for. Rounded up, it is the number of cores that the server uses.
  # There is no limit: a throttled node answers late, to everybody.
  cpu: "2"
  # Memory, asked for and limit alike: capacity + reserve + sql_memory + this.
  overhead: 1GiB

# A disk below the memory: larger, and warm after a restart. Its data can be had again, so it needs no volume that outlives the pod.
disk:
  # Bytes on it, such as 400GiB; empty for no disk. The node's local NVMe is the place: an emptyDir lies where the kubelet keeps its files.
  capacity: ""
  # Class of local volumes, where those are offered: then the cache also survives the pod, which stays on its host. Empty for an emptyDir.
  storageClass: ""

# The data directory: a node's identity, and the created tables, views, grants and warm rules. It holds no cached data.
# With the default emptyDir they are lost if all pods are replaced at once: docs/guides/backup.md.
volume:
  # true claims a persistent volume for each node, false uses an emptyDir. With auto, a new release claims one only if storageClass is set,
  # and an upgrade keeps what the release has. That takes Helm itself: where something else applies what Helm renders (Argo CD), set true or false.
  claim: auto
  # Its size.
  size: 1Gi
  # Class of the claimed volumes. Empty for the cluster's default class, which a new EKS cluster does not have.
  storageClass: ""

spread:
  # Over hosts as evenly as possible (ScheduleAnyway), or evenly or not at all (DoNotSchedule).
  hosts: ScheduleAnyway
  # Likewise over zones.
  zones: ScheduleAnyway

# Each zone caches its own copy of the data, and requests stay in their zone. It needs the label topology.kubernetes.io/zone on pods, which
# Kubernetes sets from 1.35 on.
cachePerZone: false

# Labels of the hosts where nodes may run.
nodeSelector: {}
# Taints of hosts that they tolerate, as Kubernetes writes tolerations.
tolerations: []

# Nodes that may be away at a time by drained hosts and the like. With settings.replicas 1, more than one costs cold reads only.
maxUnavailable: 1

autoscaling:
  # Follows flightcache_recommended_nodes, which prometheus-adapter has to serve: docs/guides/kubernetes.md has its rule.
  enabled: false
  # Never fewer.
  minNodes: 3
  # Never more.
  maxNodes: 12

serviceMonitor:
  # For the Prometheus operator, if there is one.
  enabled: false
  # How often it reads the metrics.
  interval: 15s
  # Labels that the operator's Prometheus selects by.
  labels: {}

prometheusRule:
  # The alerts of alerts.yaml, for the Prometheus operator. They need the metrics: see serviceMonitor.
  enabled: false
  # Labels that the operator's Prometheus selects by.
  labels: {}
