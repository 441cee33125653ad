# atoll-image-*.tar of deploy/package.sh. It has this name where it is loaded; else name the registry that you have pushed it to.
image: { repository: atoll, tag: "", pullPolicy: IfNotPresent }   # tag: the chart's appVersion

# The region that all nodes of this release belong to.
region: local

# An agent on each machine creates the cluster, joins new nodes, and moves a node's data away before a drain finishes.
agent:
  enabled: true
  # A drain waits until this many other nodes are ready.
  minNodes: 2
  # How long a drain waits for the node to leave. Afterwards the drain continues, even if that loses data.
  drainTimeoutSeconds: 86400
  resources:
    requests: { cpu: 10m, memory: 32Mi }

# The only machine (kubectl get nodes) that may create the cluster. By default, the agents choose one.
# Without the agent, this is required for the installation, and must be cleared afterwards.
founder: ""

# An optional Secret whose key `token` is a join token. New nodes need it only without the agent.
joinSecret: atoll-join

# The Service for clients.
service:
  type: ""              # ClusterIP by default
  annotations: {}
  # The name or address at which clients reach the Service, such as atoll.default.svc. The nodes' certificates cover it,
  # and SSH commands name it. By default, each node advertises its machine's address.
  host: ""

# The first of the four ports that a node takes on its machine: HTTP, HTTPS, SSH, and UDP between nodes.
basePort: 9100

# Serve plain HTTP on loopback only, so that clients and the ingress must use HTTPS. null means true, but fails the upgrade
# of a release that serves plain HTTP, whose clients would be disconnected.
httpsOnly: null

# Previews are served at {port}-{sandbox}.{previewDomain}: its wildcard must lead to the ingress, or to the machines' HTTPS port.
previewDomain: preview.localhost

# More lines of each node's configuration, before its first table. With an ingress, name its addresses, or links are not https:
#   trusted_proxies = ["10.0.0.0/8"]
settings: ""

# Environment variables of each node, such as { ATOLL_RUNTIME_NETWORK: 10.99.0.0/16, HTTPS_PROXY: "http://proxy.lan:3128" }.
env: {}

# A Secret to mount at /etc/atoll/secrets, for settings such as login.client_secret_file.
filesSecret: ""

# Folders on each machine. Sandboxes' disks need ext4, xfs or btrfs there.
paths: { data: /var/lib/atoll, runner: /var/lib/atoll.runner, cache: /var/cache/atoll }

# Annotations of each node's pod. They are merged over the defaults, which include karpenter.sh/do-not-disrupt: "true".
podAnnotations: {}

# Which machines have a node.
nodeSelector: {}
tolerations: []

# Of a node with all its sandboxes. Without limits, they share what the machine has.
resources:
  requests: { cpu: 250m, memory: 512Mi }

# With this class, the kubelet does not evict the pod, and the OOM killer picks sandboxes before the node.
priorityClassName: system-node-critical

ingress:
  enabled: false
  className: ""
  annotations: {}       # uploads and long answers: lift your controller's limits of size and time
  host: atoll.example.org
  tlsSecret: ""         # for host and *.previewDomain

# Networks that no sandbox can reach, such as [private], and exceptions from them. null keeps the cluster's default.
deniedNetworks: null
allowedNetworks: []
