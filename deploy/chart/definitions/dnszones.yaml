# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: dnszones.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: DNSZone
    plural: dnszones
    singular: dnszone
    categories:
    - juneau
    shortNames:
    - dnsz
  scope: Cluster
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Vpc
      type: string
      jsonPath: .spec.vpc
    - name: Domain
      type: string
      jsonPath: .spec.domain
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      priority: 1
    schema:
      openAPIV3Schema:
        description: A domain whose names only Pods of one Vpc can resolve.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always DNSZone.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              vpc:
                description: The Vpc whose Pods can resolve the names. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              domain:
                description: The domain, in lower case and without a final dot, for example shop.internal. If a
                  name is in several zones of the Vpc, the one with the longest domain is used. Cannot be changed.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                type: string
                x-kubernetes-validations:
                - message: must not be in cluster.local, in-addr.arpa, ip6.arpa
                  rule: '!(self == ''cluster.local'' || self.endsWith(''.cluster.local'') || self == ''in-addr.arpa''
                    || self.endsWith(''.in-addr.arpa'') || self == ''ip6.arpa'' || self.endsWith(''.ip6.arpa''))'
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
            required:
            - vpc
            - domain
            type: object
          status:
            description: The observed state, written by the controller.
            properties:
              observedGeneration:
                description: The generation of the object that this status describes.
                minimum: 0
                type: integer
              conditions:
                description: The conditions that describe the state of the object. Each type occurs at most once.
                items:
                  properties:
                    type:
                      description: The aspect of the object's state, for example Ready.
                      maxLength: 316
                      minLength: 1
                      type: string
                    status:
                      description: Whether the condition holds.
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                      type: string
                    reason:
                      description: The cause as a machine-readable CamelCase word.
                      maxLength: 1024
                      minLength: 1
                      type: string
                    message:
                      description: The cause as human-readable text, and what to do next.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The generation of the object that this condition describes.
                      minimum: 0
                      type: integer
                    lastTransitionTime:
                      description: The time at which the condition's status last changed.
                      format: date-time
                      type: string
                  required:
                  - type
                  - status
                  - reason
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.vpc
