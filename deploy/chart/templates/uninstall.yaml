{{- if include "juneau.hasHooks" . -}}
# Removes from each node what its daemon has created, once that has exited. A Pod is ready when it has done so.
apiVersion: apps/v1
kind: DaemonSet
{{ include "juneau.hook" (list "juneau-uninstall" "post-delete" 0) }}
spec:
  selector: {matchLabels: {app: juneau-uninstall}}
  updateStrategy: {type: OnDelete}  # otherwise Argo CD waits for nodes that are down
  template:
    metadata: {labels: {app: juneau-uninstall}}
    spec:
      {{- include "juneau.cleanupPod" . | nindent 6 }}
      containers:
      - name: uninstall
        {{- include "juneau.image" . | nindent 8 }}
        command:
        - sh
        - -ec
        - |
          test ! -e /installed/notice || echo "juneau is installed: nothing is removed while the ConfigMap juneau-installed exists"
          # --control leads to /host/run/juneau-overlay. A node may still have a tunnel there although node.encryption is unset.
          until test ! -e /installed/notice &&
            juneau node --uninstall --name="$(hostname)" --control=/host/run/juneau/node.sock --cni-conf-dir=/host/etc/cni/net.d
          do sleep 1; done
          # When a Pod is deleted, CRI-O calls the CNI plugin that set it up.
          test -S /host/run/crio/crio.sock || rm -f /host/opt/cni/bin/juneau-cni
          rmdir --ignore-fail-on-non-empty /host/run/juneau /host/var/lib/juneau
          test ! -d /host/run/juneau-overlay || rmdir --ignore-fail-on-non-empty /host/run/juneau-overlay
          touch /tmp/done
          exec sleep infinity
        startupProbe: {exec: {command: [test, -e, /tmp/done]}, periodSeconds: 1, failureThreshold: 3600}
        securityContext: {privileged: true, readOnlyRootFilesystem: true}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: installed, mountPath: /installed}
        - {name: host-run, mountPath: /host/run, mountPropagation: HostToContainer}
        - {name: host-lib, mountPath: /host/var/lib, mountPropagation: HostToContainer}
        {{- include "juneau.nodeVolumeMounts" . | nindent 8 }}
      volumes:
      - {name: tmp, emptyDir: {}}
      - {name: installed, configMap: {name: juneau-installed, optional: true}}
      - {name: host-run, hostPath: {path: /run}}
      - {name: host-lib, hostPath: {path: /var/lib}}
      {{- include "juneau.nodeVolumes" . | nindent 6 }}
{{- end }}
