callerPool: 240.0.0.0/6
clusterDNS: ''
clusterDomain: corp.internal
controller:
  nodeSelector:
    kubernetes.io/os: linux
  replicas: 3
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
  tolerations: []
dns:
  kernelCache: true
extraPodCIDRs: []
extraServiceCIDRs: []
image:
  digest: ''
  pullPolicy: IfNotPresent
  pullSecrets:
  - registry
  repository: registry.example.com/juneau
  tag: ''
initImage: ''
initImagePullPolicy: ''
logLevel: info
networkPolicy:
  audit: false
node:
  cniBinDir: /opt/cni/bin
  cniConfDir: /etc/cni/net.d
  drainSeconds: 37
  encryption: required
  extraVolumeMounts: []
  extraVolumes: []
  maxUnavailable: 1
  metricsPort: 9477
  mtu: 0
  nodeSelector:
    kubernetes.io/os: linux
  resources:
    requests:
      cpu: 250m
      memory: 300Mi
  startupTaint: juneau.loutres.me/not-ready
  tolerations:
  - operator: Exists
  trustCniBinDir: false
  tunnelPort: 15789
  updateStrategy: Handover
  waitSeconds: 240
  workerMemoryMiB: 1024
podCIDR: 10.200.0.0/16
podMonitors:
  enabled: true
  interval: 45s
  labels:
    release: prometheus
renderHooks: false
serviceAddresses: {}
serviceCIDR: 10.96.0.0/12
serviceEnv:
  shop:
    REGION: north
serviceMemoryMiB:
  shop: 768
serviceMetrics: {}
serviceReloadOnSecret: {}
serviceSecrets:
  shop: shop-keys
serviceState:
  shop: true
serviceTmpMiB: {}
serviceWorkers: {}
services:
  shop: registry.example.com/shop:1
tenancy:
  addressCheck: true
  allowSubnetOverlap: false
  allowedServers:
  - logs.example.com:514
  deletePodsOutsideSubnet: true
  strict: true
webhook:
  nodeSelector:
    kubernetes.io/os: linux
  port: 10250
  replicas: 2
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
  tolerations: []
