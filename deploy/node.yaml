# Do not edit: scripts/manifests writes this file from chart/templates/node.yaml.
apiVersion: v1
kind: ServiceAccount
metadata: {name: juneau-node, namespace: juneau-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: juneau-installed, namespace: juneau-system}
data: {notice: While this ConfigMap exists the DaemonSet juneau-uninstall removes nothing from a node.}
---
# Node daemons reload this file, so a change restarts none of them.
apiVersion: v1
kind: ConfigMap
metadata: {name: juneau-tenancy, namespace: juneau-system}
data:
  allowed-servers: ""
---
# The node daemon. docs/operate/upgrade.md says what happens while one is replaced.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: juneau-node, namespace: juneau-system}
spec:
  selector: {matchLabels: {app: juneau-node}}
  updateStrategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  minReadySeconds: 5  # a daemon that fails soon after its start stops the upgrade
  template:
    metadata:
      labels: {app: juneau-node}
      annotations: {kubectl.kubernetes.io/default-container: node}
    spec:
      serviceAccountName: juneau-node
      automountServiceAccountToken: true
      priorityClassName: system-node-critical
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      hostNetwork: true
      dnsPolicy: Default  # names outside the cluster are resolved as the node resolves them
      terminationGracePeriodSeconds: 35
      # A port of the daemon's container would be a host port, and no second daemon could be scheduled on the node.
      # The scheduler ignores the ports of an init container, but Prometheus' Pod discovery finds them.
      initContainers:
      - name: metrics-port
        image: juneau:0.14.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          runAsNonRoot: true
          runAsUser: 65532
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
        command: ["true"]
        ports: [{name: metrics, containerPort: 9477}]
        resources: {"requests":{"cpu":"250m","memory":"300Mi"}}
      containers:
      - name: node
        image: juneau:0.14.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [juneau, node]
        args:
        - --name=$(NODE)
        - --pod=juneau-system/$(POD)
        - --address=$(ADDRESSES)
        - --metrics=$(ADDRESS):9477
        - --tunnel-port=14789
        - --mtu=0
        - --cni-conf-dir=/host/etc/cni/net.d
        - --cni-bin-dir=/host/opt/cni/bin
        - --worker-memory=1024
        - --drain=20
        - --respawn
        - --take-over
        - --ready-file=/tmp/ready
        - --strict-tenancy
        - --allowed-servers-file=/etc/juneau/tenancy/allowed-servers
        - --log-level=info
        env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
        - {name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}  # the first may be IPv6
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # Kubernetes allows only a privileged container to mount for the node (Bidirectional), and to write /proc/sys.
        # It applies no seccomp profile to such a container. Services get one from the daemon.
        securityContext: {privileged: true, readOnlyRootFilesystem: true}
        # Not /readyz and /livez, because only one of a node's two daemons has the port.
        readinessProbe: {exec: {command: [flock, --shared, --nonblock, --conflict-exit-code=0, /tmp/ready, "false"]}, periodSeconds: 2, timeoutSeconds: 5}
        livenessProbe: {exec: {command: [sh, -c, "find /tmp/ready -mmin -0.25 | grep -q ."]}, periodSeconds: 30, timeoutSeconds: 15, failureThreshold: 4}
        resources: {"requests":{"cpu":"250m","memory":"300Mi"}}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: run, mountPath: /run/juneau}
        - {name: records, mountPath: /var/lib/juneau}
        - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional}
        - {name: cni-conf, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: tenancy, mountPath: /etc/juneau/tenancy, readOnly: true}
      volumes:
      - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
      - {name: run, hostPath: {path: /run/juneau, type: DirectoryOrCreate}}
      - {name: records, hostPath: {path: /var/lib/juneau, type: DirectoryOrCreate}}
      - {name: bpf, hostPath: {path: /sys/fs/bpf}}
      - {name: cni-conf, hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}}
      - {name: cni-bin, hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}}
      - {name: tenancy, configMap: {name: juneau-tenancy}}
---
# What a daemon may change of Nodes. role-policies.yaml has its other limits.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-node-taint}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [nodes], operations: [UPDATE]}
  matchConditions:
  - name: a-node
    expression: request.userInfo.username == 'system:serviceaccount:juneau-system:juneau-node'
  variables:
  - name: startupTaints
    expression: '["juneau.loutres.me/not-ready"]'
  validations:
  - expression: >-
      object.metadata.name == request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
      && [object, oldObject].all(each, each.metadata.?labels.orValue({}).all(key, key == 'juneau.loutres.me/ready'
      || key == 'juneau.loutres.me/absent' && !(key in object.metadata.?labels.orValue({}))
      || object.metadata.?labels[?key] == oldObject.metadata.?labels[?key])
      && each.metadata.?annotations.orValue({}).all(key, key in ['juneau.loutres.me/proof', 'juneau.loutres.me/wireguard']
      || object.metadata.?annotations[?key] == oldObject.metadata.?annotations[?key])
      && dyn(each.spec).all(key, key == 'taints' || dyn(object.spec)[?key] == dyn(oldObject.spec)[?key]))
      && object.spec.?taints.orValue([]).all(taint, taint in oldObject.spec.?taints.orValue([]))
      && oldObject.spec.?taints.orValue([]).all(taint,
      taint.key in variables.startupTaints || taint in object.spec.?taints.orValue([]))
    message: >-
      a node may only remove the taint juneau.loutres.me/not-ready of its own Node and the label juneau.loutres.me/absent,
      and give it the label juneau.loutres.me/ready and the annotations juneau.loutres.me/proof and juneau.loutres.me/wireguard
---
# The owner of a WireGuard key can send into any Subnet, and many programs may patch Nodes. Anyone may remove a key: the
# daemon writes it again. The policy exists without encryption too, so that no key can be planted for later.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: juneau-node-key}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], resources: [nodes, nodes/status], operations: [CREATE, UPDATE]}
  matchConditions:
  - name: is-not-a-daemon
    expression: request.userInfo.username != 'system:serviceaccount:juneau-system:juneau-node'
  validations:
  - expression: >-
      object.metadata.?annotations[?'juneau.loutres.me/wireguard'].orValue('')
      in ['', oldObject == null ? '' : oldObject.metadata.?annotations[?'juneau.loutres.me/wireguard'].orValue('')]
    message: only juneau's daemon on a node may write its annotation juneau.loutres.me/wireguard
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-node-taint}
spec: {policyName: juneau-node-taint, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: juneau-node-key}
spec: {policyName: juneau-node-key, validationActions: [Deny]}
